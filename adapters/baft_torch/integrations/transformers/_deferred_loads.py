"""Postpone the loads of Trainer's own checkpoint until it is known whether baftd's checkpoint replaces it.

Trainer loads before the job can be attached. It still reads its small files then, such as the one that has its step.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
import transformers.trainer

from baft_torch._dist.group import new_session
from baft_torch._layout.layout import LayoutSource
from baft_torch._util.patching import MethodHooks
from baft_torch.integrations.deepspeed._checkpointer import DeepSpeedCheckpointer
from baft_torch.integrations.deepspeed._engine import check_supported
from baft_torch.integrations.deepspeed._partitions import partitions_of
from baft_torch.integrations.transformers._coverage import covers_engine, covers_optimizer, covers_weights

__all__ = ["DeferredLoads", "attach_engine"]

Method = Callable[..., Any]
Covers = Callable[[Any], bool]

_ENGINE_LOAD = "deepspeed_load_checkpoint"


class DeferredLoads:
    """The calls with which a trainer would have loaded weights and optimizer state."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._pending: dict[str, Callable[[], object]] = {}
        """The calls by name, in Trainer's order. If the loop starts over, its new call replaces the earlier one."""

    @property
    def has_engine_load(self) -> bool:
        """Return True if the load of a DeepSpeed engine is postponed."""
        return _ENGINE_LOAD in self._pending

    def intercept(self, hooks: MethodHooks) -> None:
        """Postpone the loads that baftd's checkpoint covers, until `hooks` is closed."""
        loads = [
            (self._trainer, "_load_from_checkpoint", covers_weights),
            (self._trainer, "_load_optimizer_and_scheduler", covers_optimizer),
        ]
        if self._trainer.is_deepspeed_enabled:
            loads.append((transformers.trainer, _ENGINE_LOAD, covers_engine))
        for owner, name, covers in loads:
            hooks.wrap(owner, name, partial(self._on_load, name, covers))
        hooks.callback(self.discard)

    def run(self) -> None:
        """Do the postponed loads."""
        for name, load in list(self._pending.items()):
            load()
            del self._pending[name]

    def discard(self) -> None:
        """Forget the postponed loads."""
        self._pending.clear()

    def overwrite(self, checkpoint: str) -> None:
        """Load all of `checkpoint`, because baftd has replaced the parts that were not postponed."""
        trainer = self._trainer
        if trainer.is_deepspeed_enabled:  # an engine that has loaded already refuses baftd's older checkpoint
            self.run()
        else:
            self.discard()
            trainer._load_from_checkpoint(checkpoint)
            trainer._load_optimizer_and_scheduler(checkpoint)
        trainer._load_scaler(checkpoint)

    def _on_load(self, name: str, covers: Covers, original: Method, /, *args: Any, **kwargs: Any) -> Any:
        # A script that calls one of these methods itself expects its effect at once.
        is_called_by_trainer = sys._getframe(1).f_globals is vars(transformers.trainer)
        if is_called_by_trainer and self._agree(covers(self._trainer)):
            self._pending[name] = partial(original, *args, **kwargs)
            return None
        self.run()  # this load may depend on the earlier ones
        return original(*args, **kwargs)

    def _agree(self, is_covered: bool) -> bool:
        """Return whether to postpone a load. If it is a collective, every rank has to."""
        trainer, accelerator = self._trainer, self._trainer.accelerator
        if not (trainer.is_fsdp_enabled or trainer.is_deepspeed_enabled):
            return is_covered
        objections = torch.tensor([not is_covered], dtype=torch.int32, device=accelerator.device)
        return not accelerator.reduce(objections, "sum").item()


class _EngineCheckpointer(DeepSpeedCheckpointer):
    """Saves a DeepSpeed engine whose own checkpoint is loaded, if at all, after `resume()`."""

    def _check_progress(self, saved: int) -> None:
        """Accept any step, because the engine has loaded nothing that could be lost."""

    @contextmanager
    def _loading_own_checkpoint(self) -> Iterator[None]:
        self._restored = False
        with super()._loading_own_checkpoint():
            yield
        self._loop_steps = self.steps


def attach_engine(
    engine: Any,
    *,
    job: str,
    extra: Mapping[str, Any],
    stable: Sequence[str] = (),
    layout: LayoutSource | None = None,
    **session_options: Any,
) -> DeepSpeedCheckpointer:
    """Attach an engine whose load is postponed. See `baft_torch.integrations.deepspeed.attach` for the arguments."""
    check_supported(engine)
    partitions = partitions_of(engine)
    partitions.user_layout = layout
    with new_session(job, **session_options) as session:
        return _EngineCheckpointer(session, engine, partitions, None, extra, stable)
