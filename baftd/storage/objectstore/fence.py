"""Fencing in an object store: `EPOCH-<n>`, created with a conditional write, records the newest token.

As in `baftd.storage.filesystem.fence`, a writer checks the fence before it starts and again just before it publishes an
object.
"""

from __future__ import annotations

from dataclasses import dataclass

from baftd.checkpoint.model.ids import FencingToken
from baftd.errors import FormatError
from baftd.storage.base.fencing import check_epoch_owner, decode_fence, is_epoch_open
from baftd.storage.base.manifests import FenceRecord
from baftd.storage.base.paths import fence_epoch, fence_name
from baftd.storage.objectstore.client import ObjectStoreClient

__all__ = ["ObjectFence"]

_LIMIT = 1 << 16


@dataclass
class ObjectFence:
    """The fence of `job`. Methods raise `Degraded` if the store does not respond."""

    store: ObjectStoreClient
    job: str
    _confirmed: FencingToken | None = None
    """A token already confirmed to own its epoch. Ownership never changes."""

    @property
    def _where(self) -> str:
        return f"{self.store.url}/{self.job}"

    def newest(self) -> FencingToken | None:
        """Return the newest token, or None if no epoch was opened. Raise `FormatError` if its object is damaged."""
        epoch = max((found for found in map(fence_epoch, self._names()) if found is not None), default=None)
        return None if epoch is None else self._read(epoch)

    def check(self, token: FencingToken) -> bool:
        """Return True if `token` is current and False if its epoch is not open yet. Raise `Fenced` if superseded."""
        if not is_epoch_open(self.job, token, self._names(), self._where):
            return False
        self._check_owner(token)
        return True

    def open(self, token: FencingToken) -> None:
        """Make `token` the current one. Idempotent. Raise `Fenced` like `check`."""
        names = self._names()
        if not is_epoch_open(self.job, token, names, self._where):
            record = FenceRecord(job=self.job, epoch=token.epoch, incarnation=token.incarnation)
            self.store.create(f"{self.job}/{fence_name(token.epoch)}", record.encode())
            names = self._names()
            is_epoch_open(self.job, token, names, self._where)
        self._check_owner(token)
        older = [name for name in names if (fence_epoch(name) or token.epoch) < token.epoch]
        if older:
            self.store.remove(f"{self.job}/{name}" for name in older)

    def _check_owner(self, token: FencingToken) -> None:
        if token == self._confirmed:
            return
        try:
            holder = self._read(token.epoch).incarnation
        except FormatError as error:
            holder = f"an unknown attempt ({error.message})"
        except FileNotFoundError:  # a newer epoch deletes older fence objects
            is_epoch_open(self.job, token, self._names(), self._where)
            holder = "an unknown attempt"
        check_epoch_owner(self.job, token, holder, self._where)
        self._confirmed = token

    def _read(self, epoch: int) -> FencingToken:
        name = f"{self.job}/{fence_name(epoch)}"
        return decode_fence(self.job, epoch, self.store.read(name, _LIMIT), f"{self.store.url}/{name}")

    def _names(self) -> list[str]:
        prefixes, objects = self.store.children(f"{self.job}/")
        return [*prefixes, *objects]
