"""Checkpoint and resume a Hugging Face `Trainer` with baftd.

Example:
    trainer = Trainer(model, args, train_dataset=dataset)
    enable(trainer, job="gpt")
    trainer.train()
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from baftd.errors import UsageError
from baftd.releases import explain_missing_names

with explain_missing_names("transformers"):
    from baft_torch.integrations.transformers._callback import BaftCallback
    from baft_torch.integrations.transformers._run import Options
    from baft_torch.integrations.transformers._support import check_trainer

if TYPE_CHECKING:
    from baft_torch._layout.layout import LayoutSource
    from baftd.settings import Settings

__all__ = ["BaftCallback", "enable"]


def enable(
    trainer: Any,
    *,
    job: str,
    extra: Mapping[str, Any] | None = None,
    replay_data: bool = True,
    fresh: bool = False,
    takeover: bool = False,
    reshard: bool = False,
    timeout: float | None = None,
    keep: Iterable[str] = (),
    strict: bool | None = None,
    audit: int | None = None,
    stable: Sequence[str] = (),
    layout: LayoutSource | None = None,
    settings: Settings | None = None,
) -> BaftCallback:
    """Make `trainer.train()` save snapshots to baftd and resume from the newest one.

    Call this on every rank, at any time between creating the trainer and `train()`. Only this trainer instance is
    modified, and the daemon is not contacted until training starts.

    Args:
        trainer: A `transformers.Trainer` or an instance of a subclass.
        job: Name of the job. After a `train()` call has completed, the next uses `"<job>-train2"`, and so on.
        extra: Other state and further models to save, as in `baft_torch.attach()`. Names that start with "trainer."
            are reserved. Modules in attributes of the trainer or of a callback are saved anyway once they change.
        replay_data: Whether a resume may read the epoch's trained batches again, if skipping them in the sampler would
            not be exact. If False, an indexed dataset always skips them, which keeps the order of its samples.
        fresh: Start from step 0, or from `resume_from_checkpoint`, even if the job has checkpoints.
        takeover: Fence a previous run of the job that is still alive, instead of waiting for it.
        reshard: Accept a checkpoint saved with a different world size.
        timeout: Seconds to wait for the daemon. None uses the `connect_timeout` setting.
        keep: Hyperparameters, such as `("lr",)`, for which an edit applies even at a restart after a failure.
        strict: If True, snapshot errors stop training instead of only being logged. None uses the setting.
        audit: Compare every N-th snapshot with the live tensors. None uses the setting.
        stable: Patterns for buffers that do not change between optimizer updates, as in `baft_torch.attach()`.
        layout: Tensors whose replicas differ, such as `{"model.*": "own"}` for local SGD. See `baft_torch.attach`.
        settings: Settings to use instead of those from the environment and baftd.toml.

    Returns:
        The callback that was added to the trainer. Use its `save()` and `checkpointer` from other callbacks.

    Raises:
        UsageError: The trainer is already enabled, or its version or configuration is not supported.
    """
    check_trainer(trainer)
    if any(isinstance(each, BaftCallback) for each in trainer.callback_handler.callbacks):
        raise UsageError("enable() was called twice for this trainer.", hint="One call covers every train() call.")
    if reserved := [name for name in extra or {} if str(name).startswith("trainer.")]:
        raise UsageError(f"extra has reserved names: {reserved}.", hint='Use names that do not start with "trainer.".')
    options = Options(
        extra=dict(extra or {}),
        replay_data=replay_data,
        attach={"strict": strict, "audit": audit, "stable": stable, "layout": layout, "settings": settings},
        resume={"takeover": takeover, "reshard": reshard, "timeout": timeout, "keep": keep},
    )
    callback = BaftCallback(trainer, job, options, fresh=fresh)
    trainer.add_callback(callback)
    return callback
