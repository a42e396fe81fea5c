"""Checkpoint the training loop of Megatron-LM, or MindSpeed-LLM's copy of it.

Both call Megatron's `setup_model_and_optimizer()`, build their data iterators from the sample counters, and then call
their own `train()`. The job resumes in place of the set-up's `load_checkpoint()` if that can be postponed, and
otherwise after the set-up. The other hooks are installed only then, when MindSpeed has applied its patches.

After a restart, Megatron's second line of losses also averages over the iteration of the first line.
"""

from __future__ import annotations

import os
import sys
import time
from abc import abstractmethod
from collections.abc import Callable, Mapping
from contextlib import ExitStack, nullcontext
from functools import partial, wraps
from typing import Any

from megatron.core.rerun_state_machine import RerunMode, RerunState, get_rerun_state_machine

from baft_client.process._pauses import call_paused, pause
from baft_torch._util.patching import patch_attribute, patch_with_imports
from baft_torch.integrations.megatron._checkpointer import MegatronCheckpointer
from baft_torch.integrations.megatron._globals import TRAINING_MODULE, LoopGlobals
from baft_torch.integrations.megatron._own_load import OwnLoad, can_postpone_load, find_own_load
from baft_torch.integrations.megatron._support import check_options, require
from baftd.supervision.rank_file import DIRECTORY_VARIABLE

__all__ = ["EnabledRun", "PretrainRun"]

_COUNTERS = ("consumed_train_samples", "skipped_train_samples", "consumed_valid_samples")
_RERUN_ELSEWHERE_STATUS = 16
_LONG_LOAD = 1200.0
"""Seconds of Megatron's load after which the daemons' limit for loading a checkpoint is near, or has passed."""


class _PlanOutdated(Exception):
    """Ends an attempt whose resume plan no longer holds after Megatron's load."""


class _RerunElsewhere(SystemExit):
    """Megatron's exit after it has rejected the same result twice on one GPU.

    All ranks exit with the same status. The text tells `baftd run` which of them have had that result.
    """

    def __str__(self) -> str:
        machine = get_rerun_state_machine()
        has_asked = machine.checkpoint_requested or machine.restart_again_requested
        if has_asked and machine.suspicious_node == os.uname().nodename:
            return "Megatron has rejected a result twice, and asks to run this rank's iteration on another GPU"
        return "Megatron's result validation has failed on another rank"


class _Progress:
    """The counters that Megatron's own checkpoints restore, apart from the iteration."""

    def __init__(self, counters: Any) -> None:
        require(counters, "iteration", "num_floating_point_operations_so_far", *_COUNTERS)
        self._counters = counters
        self.operations = 0.0
        """Before 0.21, the loop keeps this sum in a local variable."""

    def state_dict(self) -> dict[str, Any]:
        return {"operations": float(self.operations), **{name: getattr(self._counters, name) for name in _COUNTERS}}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self.operations = state["operations"]
        for name in _COUNTERS:
            setattr(self._counters, name, state[name])


class PretrainRun(ExitStack):
    """One training, from the set-up to the end of `train()`. Subclasses choose the job."""

    is_enabled_by_script = False

    def __init__(self) -> None:
        super().__init__()
        self._loop = sys.modules.get("mindspeed_llm.training.training") or sys.modules[TRAINING_MODULE]
        self._globals = LoopGlobals(self._loop)
        self._counters = self._globals.counters
        self._operations = 0.0
        self._samples: int | None = None
        """The consumed samples at the last reported iteration, or None before `train()`."""
        self._own_load: OwnLoad | None = None
        self._has_resumed = False

    @abstractmethod
    def start(self, built: Any) -> None:
        """Call `attach()` and `resume()`, given the model, optimizer and scheduler, unless the training gets no job."""

    def set_up(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Call `original`, which is `setup_model_and_optimizer()`, and start the job during or after it."""
        if kwargs.get("run_train_loop_without_updates"):
            return original(*args, **kwargs)
        with ExitStack() as patches:
            if can_postpone_load(original, self._globals):
                training = sys.modules[TRAINING_MODULE]
                load = partial(self._start_at_load, training.load_checkpoint)
                patches.callback(patch_attribute(training, "load_checkpoint", load))
            built = original(*args, **kwargs)
        if self._own_load is None:
            self.start(built)
        return built

    def _start_at_load(self, load: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Stand in for `load_checkpoint(model, optimizer, scheduler, ...)`."""
        call = partial(load, *args, **kwargs)
        is_usual_call = len(args) == 3 and args[1] is not None  # a teacher, for example, has no optimizer
        if self._own_load is not None or not is_usual_call:
            return call()
        self._own_load = find_own_load(call, args[0], self._globals)
        if self._own_load is None:
            return call()
        self._globals.set_start(0, 0)
        self.start(args)
        if not self._has_resumed:
            return call()
        return self._counters.iteration, self._progress.operations

    def attach(self, attach: Callable[..., MegatronCheckpointer], built: Any, extra: Mapping[str, Any]) -> None:
        """Attach the result of `setup_model_and_optimizer()`, and install the hooks."""
        hooks: dict[str, Callable[..., Any]] = {
            "train": self._train,
            "update_num_microbatches": self._begin_iteration,
            "num_floating_point_operations": self._count_operations,
            "evaluate_and_print_results": call_paused,
            "save_checkpoint_and_time": self._save,
            "maybe_finalize_async_save": _finalize_save,
        }
        require(self._loop, *hooks)
        check_options(self._globals.args)
        self._attach_again = partial(self.attach, attach, built, extra)
        self._progress = _Progress(self._counters)
        model, optimizer, scheduler = built
        self._ckpt = attach(model, optimizer, scheduler=scheduler, extra={**extra, "megatron.progress": self._progress})
        self.callback(self._ckpt.close)
        for name, hook in hooks.items():
            original = getattr(self._loop, name)
            self.callback(patch_with_imports(self._loop, name, wraps(original)(partial(hook, original))))

    def resume(self, **options: Any) -> None:
        """Continue from baftd's checkpoint, unless Megatron has a newer one that is not abandoned."""
        try:
            if self._own_load is not None:
                self._load_own_if_needed(self._own_load, options)
            self._restore(options)
        except BaseException:
            self.close()
            raise
        self._has_resumed = True
        if self._globals.option("data.dataloader.dataloader_type") == "external":
            self._ckpt._warn_once(
                "dataloader_not_resumable",
                "--dataloader-type external resumes only if the loader starts at consumed_train_samples",
            )

    def _load_own_if_needed(self, load: OwnLoad, options: Mapping[str, Any]) -> None:
        """Ask for the restorable step, and run Megatron's load unless that step replaces it on every rank."""
        ckpt = self._ckpt
        try:
            with ckpt._plan_resume(initial_step=load.iteration, **options) as resumed:
                may_rerun = resumed.step == load.iteration and _follows_rerun_requests()
                if ckpt._reducer.all(ckpt._restores_everything(resumed) and not may_rerun):
                    return
                began = time.monotonic()
                call_paused(load.run, self._globals)  # `baftd run` has learned its limit from starts without a load
                is_late = time.monotonic() - began > _LONG_LOAD
                is_as_expected = self._counters.iteration == load.iteration  # a converted checkpoint may differ
                if not ckpt._reducer.all(is_as_expected and not is_late):
                    raise _PlanOutdated("Megatron's load was slow or gave another iteration; the job attaches again")
        except _PlanOutdated:
            self.close()
            self._attach_again()

    def _restore(self, options: Mapping[str, Any]) -> None:
        """Resume the checkpointer, and make the loop begin at its step."""
        load = self._own_load
        skipped = load if load is not None and not load.has_run else None
        own_iteration = self._counters.iteration if skipped is None else skipped.iteration
        self._progress.operations = self._counters.num_floating_point_operations_so_far
        self._ckpt._expects_older_checkpoint = not self._globals.option("checkpoint.ckpt_step")
        iteration = self._ckpt.resume(initial_step=own_iteration, **options)
        self._globals.set_start(iteration, self._progress.operations)
        if skipped is not None:
            skipped.skip(self._globals)
        self._loop.update_num_microbatches(self._counters.consumed_train_samples)
        self._drop_rerun_request(is_outdated=skipped is not None or iteration != own_iteration)

    def _drop_rerun_request(self, *, is_outdated: bool) -> None:
        """Forget that Megatron's checkpoint asks to run its iteration again, unless that is left to the user.

        Such a rerun ends the job with a diagnosis, even on a good GPU. `baftd run` replaces the node and trains on.
        """
        machine = get_rerun_state_machine()
        is_replaced = machine.state != RerunState.NOT_RUNNING_YET and DIRECTORY_VARIABLE in os.environ
        if is_outdated or is_replaced:
            machine.state = RerunState.NOT_RUNNING_YET
            machine.data_iterator_checkpoints = None
            machine.first_iteration_complete = True  # or it would accept the result that it has rejected before

    def _train(self, train: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        self._samples = self._counters.consumed_train_samples  # Megatron derives it if its checkpoint has none
        if "run_eval" in kwargs:  # from 0.21, the script may bring its own evaluation
            kwargs["run_eval"] = partial(call_paused, kwargs["run_eval"])
        with self, self._ckpt:
            try:
                result = train(*args, **kwargs)
            except SystemExit as request:
                if request.code == _RERUN_ELSEWHERE_STATUS:
                    raise _RerunElsewhere(request.code) from request
                if not request.code:  # an exit interval, duration or signal
                    self._end_iteration()
                raise
            self._end_iteration()
        return result

    def _begin_iteration(self, update: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        self._end_iteration()
        return update(*args, **kwargs)

    def _count_operations(self, count: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        operations = count(*args, **kwargs)
        self._operations = self._operations or operations  # a second call is for the log
        return operations

    def _save(self, save: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        self._end_iteration()
        return call_paused(save, *args, **kwargs)

    def _end_iteration(self) -> None:
        """Report an iteration that the loop has counted, once. Its evaluation is over, as in Megatron's checkpoints."""
        if self._samples is not None and self._counters.consumed_train_samples != self._samples:
            self._progress.operations += self._operations
            self._samples, self._operations = self._counters.consumed_train_samples, 0.0
            self._ckpt._optimizer_called = True  # --iterations-to-skip leaves no gradients to lose either
            self._step()

    def _step(self) -> None:
        self._ckpt.step()


class EnabledRun(PretrainRun):
    """A training whose job the script has passed to `enable()`."""

    def __init__(
        self, attach: Callable[..., MegatronCheckpointer], extra: Mapping[str, Any], **resume_options: Any
    ) -> None:
        super().__init__()
        self._attach_job = attach
        self._extra = extra
        self._resume_options = resume_options

    def start(self, built: Any) -> None:
        """Attach and resume, unless the script only evaluates."""
        if not self._globals.option("validation.skip_train"):
            self.attach(self._attach_job, built, self._extra)
            self.resume(**self._resume_options)


def _follows_rerun_requests() -> bool:
    """Return True if Megatron's checkpoint may ask to run its iteration again, and that is left to the user."""
    return get_rerun_state_machine().get_mode() != RerunMode.DISABLED and DIRECTORY_VARIABLE not in os.environ


def _finalize_save(finalize: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    with pause() if kwargs.get("blocking") else nullcontext():
        return finalize(*args, **kwargs)
