"""Checkpoint a Hugging Face Accelerate training loop with baftd.

Example:
    model, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)
    with attach(accelerator, job="gpt") as ckpt:
        ckpt.resume()
        for batch in ckpt.batches(loader, epochs=3):
            with accelerator.accumulate(model):
                accelerator.backward(model(**batch).loss)
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
            ckpt.step()
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from baft_torch._checkpointer import Checkpointer
from baft_torch._dist.group import new_session
from baftd.releases import explain_missing_names

with explain_missing_names("accelerate"):
    from baft_torch.integrations.accelerate._checkpointer import AccelerateCheckpointer, AccelerateDeepSpeedCheckpointer
    from baft_torch.integrations.accelerate._prepared import Prepared

if TYPE_CHECKING:
    from baft_torch._layout.layout import LayoutSource
    from baftd.settings import Settings

__all__ = ["attach"]


def attach(
    accelerator: Any,
    *,
    job: str,
    extra: Mapping[str, Any] | None = None,
    strict: bool | None = None,
    audit: int | None = None,
    stable: Sequence[str] = (),
    layout: LayoutSource | None = None,
    settings: Settings | None = None,
) -> Checkpointer:
    """Attach everything that an `Accelerator` manages to this node's baftd daemon.

    Call this on every rank, after `prepare()` and `register_for_checkpointing()`. Checkpoints hold the prepared models,
    optimizers and schedulers, the registered objects, the gradient scaler, `accelerator.step` and the RNG state.
    Iterate over the training loader with `ckpt.batches()`.

    Call `ckpt.step()` after every micro-batch, or only if `accelerator.sync_gradients` is true. In both cases,
    checkpoints are taken at the end of an accumulation, `ckpt.steps` counts accumulations, and `ckpt.resume()` returns
    the number of `ckpt.step()` calls before the checkpoint.

    Args:
        accelerator: An `accelerate.Accelerator`.
        job: Name of the job. A restart with the same name resumes from the job's checkpoints.
        extra: Other state to save, by name. See `baft_torch.attach`.
        strict: If True, snapshot errors are raised by the next call instead of only logged. None uses the setting.
        audit: Compare every byte of every N-th snapshot with the live tensors before the update. None uses the setting.
        stable: `fnmatch` patterns for the names of buffers that do not change between optimizer updates.
        layout: Tensors whose replicas differ, such as `{"model.*": "own"}` for local SGD. See `baft_torch.attach`.
        settings: Settings to use instead of those from the environment and baftd.toml.

    Returns:
        A `baft_torch.Checkpointer`. Use it as a context manager.

    Raises:
        UsageError: The accelerator has no prepared model or optimizer, uses an unsupported feature, or an argument is
            invalid. See `baft_torch.attach`.
    """
    prepared = Prepared(accelerator, extra or {})
    with new_session(job, settings=settings, strict=strict, audit=audit) as session:
        if prepared.uses_deepspeed:
            return AccelerateDeepSpeedCheckpointer(session, prepared, stable, layout)
        return AccelerateCheckpointer(session, prepared, stable, layout)
