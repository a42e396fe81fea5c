"""Fencing rules that both backends apply to a job's `EPOCH-<n>` files."""

from __future__ import annotations

from collections.abc import Iterable

from baftd.checkpoint.model.ids import FencingToken
from baftd.errors import Fenced, FormatError
from baftd.storage.base.manifests import FenceRecord
from baftd.storage.base.paths import checkpoint_of, fence_epoch
from baftd.storage.base.relocated import JobNameMismatch

__all__ = ["check_epoch_owner", "decode_fence", "is_epoch_open"]


def is_epoch_open(job: str, token: FencingToken, names: Iterable[str], where: str) -> bool:
    """Return whether `names`, a job directory's listing, contains the fence file of `token`'s epoch.

    Raises `Fenced` if it contains a fence file or checkpoint of a newer epoch.
    """
    names = list(names)
    epochs = [epoch for epoch in map(fence_epoch, names) if epoch is not None]
    used = [found.epoch for found in map(checkpoint_of, names) if found is not None]
    newest = max([*epochs, *used], default=0)
    if newest > token.epoch:
        raise Fenced(
            f"job {job}: fencing epoch {token.epoch} was superseded by {newest} in {where} and can no longer write "
            "there.",
            hint="A newer run of the job is active: stop this one.",
        )
    return token.epoch in epochs


def check_epoch_owner(job: str, token: FencingToken, holder: str, where: str) -> None:
    """Raise `Fenced` unless `holder`, the ID of the attempt that owns the epoch, matches `token`."""
    if holder != token.incarnation:
        raise Fenced(
            f"job {job}: fencing epoch {token.epoch} in {where} belongs to {holder}, not to {token.incarnation}.",
            hint="Restart the job to open the next fencing epoch.",
        )


def decode_fence(job: str, epoch: int, data: bytes, path: str) -> FencingToken:
    """Return the token stored in a fence file. Raise `FormatError` if the file is damaged."""
    record = FenceRecord.decode(data, path)
    if record.job != job:
        raise JobNameMismatch.of(path, record.job)
    if record.epoch != epoch:
        raise FormatError(
            f"{path} is damaged: expected fencing epoch {epoch}, got fencing epoch {record.epoch} of job {record.job}."
        )
    return FencingToken(record.epoch, record.incarnation)
