"""Fencing rules that both backends apply to a job's `EPOCH-<n>` files."""

from __future__ import annotations

from collections.abc import Iterable

from baftd.checkpoint.model.ids import Token
from baftd.errors import Fenced, FormatError
from baftd.storage.base.manifests import FencePost
from baftd.storage.base.paths import checkpoint_of, fence_epoch
from baftd.storage.base.relocated import JobNameMismatch

__all__ = ["check_holder", "is_open", "read_post"]


def is_open(job: str, token: Token, names: Iterable[str], where: str) -> bool:
    """Whether the fence of `token` is among the `names` in a job's place; raises `Fenced` where a newer epoch was."""
    names = list(names)
    epochs = [epoch for epoch in map(fence_epoch, names) if epoch is not None]
    used = [found.epoch for found in map(checkpoint_of, names) if found is not None]
    newest = max([*epochs, *used], default=0)
    if newest > token.epoch:
        raise Fenced(
            f"job {job}: epoch {token.epoch} was overtaken by epoch {newest} in {where}; "
            "it may write nothing there any more.",
            hint="A newer start of the job is running: stop this one.",
        )
    return token.epoch in epochs


def check_holder(job: str, token: Token, holder: str, where: str) -> None:
    """Raise `Fenced` unless `holder`, the incarnation that has the epoch, is that of `token`."""
    if holder != token.incarnation:
        raise Fenced(
            f"job {job}: epoch {token.epoch} in {where} belongs to {holder}, not to {token.incarnation}.",
            hint="Start the job again: it will open the next epoch.",
        )


def read_post(job: str, epoch: int, data: bytes, path: str) -> Token:
    """The token in a fence's file. Raises `FormatError` when it is damaged."""
    post = FencePost.decode(data, path)
    if post.job != job:
        raise JobNameMismatch.of(path, post.job)
    if post.epoch != epoch:
        raise FormatError(f"{path} is damaged: it is about epoch {post.epoch} of job {post.job}.")
    return Token(post.epoch, post.incarnation)
