"""Checkpoint the training loop of Megatron-LM, or MindSpeed-LLM's copy of it.

Both call Megatron's `setup_model_and_optimizer()`, build their data iterators from the counters in `args`, and then
call their own `train()`. The job resumes right after the set-up. The other hooks are installed only then, when
MindSpeed has applied its patches.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Mapping
from contextlib import ExitStack, nullcontext
from functools import partial, wraps
from typing import Any

from megatron.core.rerun_state_machine import RerunState, get_rerun_state_machine

from baft_client.process._pauses import call_paused, pause
from baft_torch._util.patching import patch_with_imports
from baft_torch.integrations.megatron._checkpointer import MegatronCheckpointer
from baft_torch.integrations.megatron._support import check_options, require
from baftd.supervision.rank_file import DIRECTORY_VARIABLE

__all__ = ["TRAINING_MODULE", "PretrainRun"]

TRAINING_MODULE = "megatron.training.training"
_COUNTERS = ("consumed_train_samples", "skipped_train_samples", "consumed_valid_samples")
_RERUN_ELSEWHERE_STATUS = 16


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

    def __init__(self, args: Any) -> None:
        require(args, "iteration", "num_floating_point_operations_so_far", *_COUNTERS)
        self._args = args
        self.operations = args.num_floating_point_operations_so_far
        """The loop keeps this sum in a local variable."""

    def state_dict(self) -> dict[str, Any]:
        return {"operations": float(self.operations), **{name: getattr(self._args, name) for name in _COUNTERS}}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self.operations = self._args.num_floating_point_operations_so_far = state["operations"]
        for name in _COUNTERS:
            setattr(self._args, name, state[name])


class PretrainRun(ExitStack):
    """One training, from the end of the set-up to the end of `train()`. Call `attach()`, and then `resume()`."""

    is_enabled_by_script = False

    def __init__(self) -> None:
        super().__init__()
        self._loop = sys.modules.get("mindspeed_llm.training.training") or sys.modules[TRAINING_MODULE]
        require(self._loop, "get_args")
        self.args = self._loop.get_args()
        self._operations = 0.0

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
        check_options(self.args)
        self._progress = _Progress(self.args)
        model, optimizer, scheduler = built
        self._ckpt = attach(model, optimizer, scheduler=scheduler, extra={**extra, "megatron.progress": self._progress})
        self.callback(self._ckpt.close)
        for name, hook in hooks.items():
            original = getattr(self._loop, name)
            self.callback(patch_with_imports(self._loop, name, wraps(original)(partial(hook, original))))

    def resume(self, **options: Any) -> None:
        """Continue from baftd's checkpoint, unless Megatron has loaded a newer one that is not abandoned."""
        args, loaded = self.args, self.args.iteration
        self._ckpt._expects_older_checkpoint = not getattr(args, "ckpt_step", None)
        try:
            args.iteration = self._ckpt.resume(initial_step=loaded, **options)
        except BaseException:
            self.close()
            raise
        self._samples = args.consumed_train_samples
        self._loop.update_num_microbatches(self._samples)
        self._drop_rerun_request(is_outdated=args.iteration != loaded)
        if args.dataloader_type == "external":
            self._ckpt._warn_once(
                "dataloader_not_resumable",
                "--dataloader-type external resumes only if the loader starts at args.consumed_train_samples",
            )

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
        self._samples = self.args.consumed_train_samples  # Megatron derives it if its checkpoint has none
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
        if self.args.consumed_train_samples != self._samples:
            self._progress.operations += self._operations
            self._samples, self._operations = self.args.consumed_train_samples, 0.0
            self._ckpt._optimizer_called = True  # --iterations-to-skip leaves no gradients to lose either
            self._step()

    def _step(self) -> None:
        self._ckpt.step()


def _finalize_save(finalize: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    with pause() if kwargs.get("blocking") else nullcontext():
        return finalize(*args, **kwargs)
