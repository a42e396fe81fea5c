"""The fence of a job's directory: a file that names the newest token, so that older ones can name nothing more.

`EPOCH-<n>` is made with a hard link, which fails if the name exists: of two incarnations that claim one epoch the
second is refused, on a shared file system too. Where there are no hard links the file is created exclusively and
filled; a crash in between leaves an epoch that belongs to nobody, and the next start takes the one after it.

A writer looks at the fence before it begins and again right before it names anything. One that is stopped between the
second look and the rename can still name a file, but only below `step-<k>.e<its own epoch>`: in a checkpoint that the
newer epoch has either abandoned or branched from, and with bytes that are what they say.
"""

from __future__ import annotations

import contextlib
import time
from dataclasses import dataclass

from baftd.checkpoint.model.ids import Token
from baftd.errors import FormatError
from baftd.storage.base.fencing import check_holder, is_open, read_post
from baftd.storage.base.manifests import FencePost
from baftd.storage.base.paths import Writer, fence_epoch, fence_name
from baftd.storage.io.atomic_file import claim_small, read_small
from baftd.storage.io.file_ops import FileOps

__all__ = ["Fence"]

_LOOKS = 20
_PAUSE = 0.05
"""How often, and seconds between: where there are no hard links another node may still be filling the file."""


@dataclass(frozen=True)
class Fence:
    """The fence in one job's directory, `path`. Raises the `OSError`s of the file system."""

    ops: FileOps
    writer: Writer
    job: str
    path: str

    def newest(self) -> Token | None:
        """The newest token; None where no epoch was opened. Raises `FormatError` when its file is damaged."""
        epochs = [epoch for epoch in map(fence_epoch, self._names()) if epoch is not None]
        return self._read(max(epochs)) if epochs else None

    def check(self, token: Token) -> bool:
        """True when `token` is the newest, False when none as new as it was opened; raises `Fenced` if it is older."""
        if not is_open(self.job, token, self._names(), self.path):
            return False
        check_holder(self.job, token, self._holder(token.epoch), self.path)
        return True

    def open(self, token: Token) -> None:
        """Make `token` the newest, durably. Repeating it is harmless. Raises `Fenced` as `check` does."""
        if not self.check(token):
            self._make(token)
            self.check(token)
        self.ops.fsync_directory(self.path)
        for name in self._names():
            epoch = fence_epoch(name)
            if epoch is not None and epoch < token.epoch:
                self._remove(f"{self.path}/{name}")

    def _make(self, token: Token) -> None:
        data = FencePost(job=self.job, epoch=token.epoch, incarnation=token.incarnation).encode()
        claim_small(self.ops, self.writer, self.path, fence_name(token.epoch), data)

    def _holder(self, epoch: int) -> str:
        """The incarnation that has the epoch, or why it cannot be told."""
        why = ""
        for _ in range(_LOOKS):
            try:
                return self._read(epoch).incarnation
            except FormatError as error:
                why = error.message
            time.sleep(_PAUSE)
        return f"somebody unknown ({why})"

    def _remove(self, path: str) -> None:
        with contextlib.suppress(FileNotFoundError):  # never made, or another node was faster
            self.ops.unlink(path)

    def _read(self, epoch: int) -> Token:
        path = f"{self.path}/{fence_name(epoch)}"
        return read_post(self.job, epoch, read_small(self.ops, path, 1 << 16), path)

    def _names(self) -> list[str]:
        return self.ops.listdir(self.path)
