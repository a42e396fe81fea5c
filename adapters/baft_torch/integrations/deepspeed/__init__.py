"""Checkpoint a DeepSpeed engine with baftd.

Example:
    engine, _, loader, _ = deepspeed.initialize(model=model, training_data=dataset, config=config)
    with attach(engine, job="gpt") as ckpt:
        ckpt.resume()
        for batch in ckpt.batches(loader, epochs=3):
            engine.backward(engine(batch))
            engine.step()
            ckpt.step()
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from baft_torch._dist.group import new_session
from baft_torch.integrations.deepspeed._checkpointer import DeepSpeedCheckpointer
from baft_torch.integrations.deepspeed._engine import check_supported
from baft_torch.integrations.deepspeed._partitions import partitions_of

if TYPE_CHECKING:
    from baft_torch._layout.layout import LayoutSource
    from baftd.settings import Settings

__all__ = ["DeepSpeedCheckpointer", "attach"]


def attach(
    engine: Any,
    *,
    job: str,
    dataloader: Any = None,
    extra: Mapping[str, Any] | None = None,
    strict: bool | None = None,
    audit: int | None = None,
    stable: Sequence[str] = (),
    layout: LayoutSource | None = None,
    settings: Settings | None = None,
) -> DeepSpeedCheckpointer:
    """Attach a DeepSpeed engine to this node's baftd daemon.

    Call this on every rank, after `deepspeed.initialize()`. Checkpoints hold the weights, the master weights, the
    optimizer state, the engine's counters and LR scheduler, and the loss scale.

    Args:
        engine: The engine that `deepspeed.initialize()` returned.
        job: Name of the job. A restart with the same name resumes from the job's checkpoints.
        dataloader: A loader with `state_dict()` and `load_state_dict()`. Not needed if the loop uses `ckpt.batches()`.
        extra: Other state to save, by name, such as an LR scheduler that the engine does not own, a further module, or
            an engine without an optimizer.
        strict: If True, snapshot errors are raised by the next call instead of only logged. None uses the setting.
        audit: Compare every byte of every N-th snapshot with the live tensors before the update. None uses the setting.
        stable: `fnmatch` patterns for the names of buffers that do not change between optimizer updates.
        layout: Tensors whose replicas differ, such as `{"model.*": "own"}` for local SGD. See `baft_torch.attach`.
        settings: Settings to use instead of those from the environment and baftd.toml.

    Returns:
        A `baft_torch.Checkpointer`. Use it as a context manager.

    Raises:
        UsageError: The engine uses an unsupported feature, or an argument is invalid. See `baft_torch.attach`.
    """
    check_supported(engine)
    partitions = partitions_of(engine)
    partitions.user_layout = layout
    with new_session(job, settings=settings, strict=strict, audit=audit) as session:
        return DeepSpeedCheckpointer(session, engine, partitions, dataloader, extra or {}, stable)
