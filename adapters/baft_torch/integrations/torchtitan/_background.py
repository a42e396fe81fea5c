"""A torchtitan checkpoint manager whose snapshots are copied during the next step."""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import ExitStack, closing
from dataclasses import dataclass
from functools import partial
from typing import Any

from baft_client.process._pauses import call_paused, pause
from baft_client.restore._own_checkpoint import USE_NEW_JOB, OwnCheckpoint
from baft_torch._dist.group import new_session
from baft_torch._util.patching import patch_attribute
from baft_torch.integrations.torchtitan._checkpointer import TitanCheckpointer
from baft_torch.integrations.torchtitan._manager import BaftCheckpointManager
from baft_torch.integrations.torchtitan._releases import CheckpointManager
from baftd.errors import UsageError

__all__ = ["BackgroundManager"]

_GRAPH_OPTIONS = ("enable_cuda_graph", "enable_accelerator_graph")
"""The option that captures the update in a graph, as 0.4 and 0.5 name it."""


class BackgroundManager(BaftCheckpointManager):
    """Resumes in `load()`, and takes each call of `save()` for the end of a step."""

    @dataclass(kw_only=True, slots=True)
    class Config(BaftCheckpointManager.Config):
        """Selects this manager."""

    _ckpt: TitanCheckpointer | None = None
    _validator_hooks: ExitStack | None = None
    _step = _resumed_step = 0

    @property
    def store(self) -> Any:
        """The members of `CheckpointStore` that do not read or write through DCP."""
        return _StoreView(self._job, self._resumed_step, self._ckpt is not None and self._ckpt.has_durable_tier)

    def _load_newest(self, step: int) -> bool:
        ckpt = self._attach(partial(self._resumes_from_store, step), folder_step=self._folder_step(step))
        self._resumed_step = ckpt.steps
        if ckpt.outcome == "loaded":
            loaded = True
            self._restart_excluded_ema()
        elif ckpt.outcome == "saved_by_dcp":
            ckpt.close()
            with closing(self._connect(step)):
                loaded = super()._load_newest(step)
            self._store = None
        else:
            loaded = call_paused(CheckpointManager.load, self, step)
        trainer = self.states.get("train_state")
        self._step = ckpt.steps if trainer is None else trainer.state_dict().get("step", ckpt.steps)
        initial_step = 0 if self.load_only else self._step
        if ckpt.outcome == "saved_by_dcp" or initial_step > ckpt.steps:
            ckpt = self._attach(lambda _: False, initial_step=initial_step)
        if not self.load_only and hasattr(validator := self._validator_class(), "should_validate"):
            self._end_steps_after(validator)
        return bool(loaded)

    def _attach(
        self,
        should_load: Callable[[OwnCheckpoint], bool],
        *,
        folder_step: int = 0,
        initial_step: int = 0,
        reshard: bool = False,
    ) -> TitanCheckpointer:
        """Start a new attempt. An ordinary restart reads only this rank's shard, so resharding takes a second one."""
        if self._ckpt is not None:
            self._ckpt.close()
        with new_session(self._job, framework_limit=self._limit) as session:
            ckpt = self._ckpt = TitanCheckpointer(session, self.states, self._excluded(), should_load)
        session._own_checkpoint.step = folder_step
        session._own_checkpoint.override = USE_NEW_JOB
        try:
            # torchtitan's schedulers take the base rate from the configuration, not from the checkpoint.
            ckpt.resume(initial_step=initial_step, reshard=reshard, keep=("lr",))
        except UsageError as error:
            # The daemon refuses another world size on all ranks. Any other cause makes the retry fail as well.
            if reshard or error.code != UsageError.code or session._state.token is not None:
                raise
        else:
            if ckpt.outcome != "other_layout":
                return ckpt
        return self._attach(should_load, folder_step=folder_step, initial_step=initial_step, reshard=True)

    def _end_steps_after(self, validator: Any) -> None:
        """Include validation in the step. It follows `save()` and draws random numbers, and a resumed run skips it."""
        is_due, run = validator.should_validate, validator.validate

        def should_validate(*args: Any, **kwargs: Any) -> Any:
            if not (due := is_due(*args, **kwargs)):
                self._end_step()
            return due

        def validate(*args: Any, **kwargs: Any) -> Any:
            result = run(*args, **kwargs)
            self._end_step()
            return result

        self._validator_hooks = ExitStack()
        self._validator_hooks.callback(patch_attribute(validator, "should_validate", should_validate))
        self._validator_hooks.callback(patch_attribute(validator, "validate", validate))

    def _remove_validator_hooks(self) -> None:
        if self._validator_hooks is not None:
            self._validator_hooks.close()
            self._validator_hooks = None

    def _save(self, curr_step: int, last_step: bool = False) -> bool:
        self._first_step.close()
        if last_step or curr_step == 0:  # a run that resumes at the last step would not export it again
            call_paused(CheckpointManager._save, self, curr_step, last_step)
        if curr_step == 0:
            return not self.load_only
        ckpt = self._ckpt or self._attach(lambda _: False)
        if self.load_only:
            self._report_step(ckpt._session, curr_step, ckpt.steps)
            return False
        if curr_step <= ckpt.steps:
            raise UsageError(
                f"cannot save step {curr_step} of job {self._job}: the job is already at step {ckpt.steps}.",
                hint="Call load() without excluding train_state, or use another job name.",
            )
        if last_step or self._step > ckpt.steps:  # a custom trainer need not ask its validator at every step
            self._remove_validator_hooks()
        self._step = curr_step
        if self._validator_hooks is None:
            self._end_step()
        if last_step:
            ckpt.save(durable=False)
        return True

    def _end_step(self) -> None:
        if self._ckpt is not None and self._step > self._ckpt.steps:
            if getattr(self.states.get("ema"), "offload_to_cpu", False):
                self.states["ema"]._maybe_wait_pending()  # its own stream writes the averages to the host
            self._ckpt.step(self._step - self._ckpt.steps)

    def maybe_wait_for_staging(self) -> None:
        """Run the staging barrier if a CUDA graph replays the update, which calls none of the optimizer's hooks."""
        options = self._trainer_option("optim")
        if self._ckpt is not None and any(getattr(options, name, False) for name in _GRAPH_OPTIONS):
            self._ckpt.fence(blocking=False)

    def close(self) -> None:
        """Finish the job, unless an exception is being handled or its checkpoints are only in memory."""
        ckpt, self._ckpt = self._ckpt, None
        self._remove_validator_hooks()
        try:
            if ckpt is not None:
                with closing(ckpt):
                    if sys.exc_info()[0] is not None or (ckpt.has_durable_tier and not self.load_only):
                        ckpt.__exit__(*sys.exc_info())
        finally:
            super().close()

    def __del__(self) -> None:
        self._ckpt = None  # finishing would wait for other ranks
        super().__del__()


@dataclass(frozen=True)
class _StoreView:
    job: str
    resume_step: int
    has_durable_tier: bool
    paused = staticmethod(pause)

    def __getattr__(self, name: str) -> Any:
        raise AttributeError(f"store.{name} is available only if the job saves through DCP. Omit background=True.")
