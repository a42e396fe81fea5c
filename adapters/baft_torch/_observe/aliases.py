"""Notice writes through tensors that share the memory of the saved state, but not its version counters.

`.data` returns such an alias. Its own counter shows every write, also through its views, so it is enough to remember
the alias. Reading `.data` therefore neither waits nor counts as a write, and no counter of the script is changed. A
parameter that is a DTensor or another wrapper is an alias too, because a write does not reach its inner counters.

Only the *gap* between a step boundary and the next staging barrier matters. Aliases that are taken in a gap are held
until it ends. Others are watched if the script still has them at the next boundary. Those that predate the job are
found among the objects of the garbage collector.
"""

from __future__ import annotations

import gc
import os
from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from itertools import accumulate
from typing import Any, NamedTuple, TypeVar
from weakref import ref

import torch
from torch._dynamo.eval_frame import skip_code

from baft_torch._device.tensors import unwrap_dtensor
from baft_torch._state.items import TensorItem
from baft_torch._state.training_state import TrainingState
from baft_torch._state.watch import PLAIN_READS, TensorWatch

__all__ = ["NO_WRITES", "AliasWatch", "AliasWrites"]

SWEEP_AT = 4096
"""Number of new aliases after which those that the script has dropped are released, even if no step ends."""
MAX_CARRIED = 16
"""Number of aliases that outlive their step above which they are read in bulk."""
MIN_SAVED_SHARE = 0.9
"""The part of an alias that must be saved state. A flat buffer may also hold gradients, whose writes do not count."""

_DATA: Any = vars(torch._C.TensorBase)["data"]
_Function = TypeVar("_Function", bound=Callable[..., None])
_watches: list[AliasWatch] = []
os.register_at_fork(after_in_child=_watches.clear)


class AliasWrites(NamedTuple):
    """The indices of the stable tensors that were written through aliases."""

    through_new: frozenset[int]
    """Through those that `.data` has returned in this gap."""
    through_older: frozenset[int]


NO_WRITES = AliasWrites(frozenset(), frozenset())


def _eager(function: _Function) -> _Function:
    disable: Callable[[_Function], _Function] = torch.compiler.disable
    return disable(function)


class _DataAttribute:
    """Takes the place of `Tensor.data` while a job is attached."""

    __set__ = _DATA.__set__
    __delete__ = _DATA.__delete__

    def __get__(self, tensor: torch.Tensor | None, owner: type | None = None) -> Any:
        if tensor is None:  # `__torch_function__` handlers recognize the attribute by this object
            return _DATA
        alias = _DATA.__get__(tensor)
        for watch in _watches:
            if watch.is_open:
                watch.hold(tensor, alias)
            elif id(tensor) in watch.saved_ids:
                watch.recent.append(ref(alias))
                if len(watch.recent) > watch.sweep_at:
                    watch.sweep()
        return alias


class _SavedMemory:
    """Finds the stable items that a tensor is an alias of, by their index."""

    def __init__(self, items: Sequence[TensorItem]) -> None:
        self.items = items
        self.stable = [item for item in items if item.entry.kind == "stable"]
        self.addresses = [item.source.address for item in self.stable]
        self.wrappers: dict[int, tuple[torch.Tensor, list[int]]] = {}
        for index, item in enumerate(self.stable):
            wrapper = item.live if item.outer is None else item.outer.tensor
            if wrapper is not item.local:
                self.wrappers.setdefault(id(wrapper), (wrapper, []))[1].append(index)
        self.ids = {id(item.local) for item in self.stable} | self.wrappers.keys()
        sizes = [item.entry.nbytes for item in self.stable]
        self._indices = sorted((index for index, size in enumerate(sizes) if size), key=self.addresses.__getitem__)
        self._starts = [self.addresses[index] for index in self._indices]
        self._ends = [self.addresses[index] + sizes[index] for index in self._indices]
        self._bytes_before = [0, *accumulate(sizes[index] for index in self._indices)]

    def find(self, tensor: torch.Tensor) -> Sequence[int]:
        if id(tensor) in self.wrappers:
            return self.wrappers[id(tensor)][1]
        tensor = unwrap_dtensor(tensor)
        if type(tensor).__torch_dispatch__ is not torch.Tensor.__torch_dispatch__:
            return ()
        try:
            with PLAIN_READS():
                if tensor.is_inference():  # it has no counter
                    return ()
                base = tensor if tensor._base is None else tensor._base  # all its views share one counter
                start, nbytes = base.data_ptr(), base.nbytes
        except RuntimeError:  # it has no memory of its own, as a sparse or batched tensor
            return ()
        first, last = bisect_right(self._ends, start), bisect_left(self._starts, start + nbytes)
        saved_bytes = self._bytes_before[last] - self._bytes_before[first]
        return self._indices[first:last] if saved_bytes >= MIN_SAVED_SHARE * nbytes else ()


class AliasWatch:
    """Watches the aliases of one job's stable tensors. `written` may be called from any thread."""

    def __init__(self, state: TrainingState, on_access: Callable[[], None]) -> None:
        """Prepare to watch. `on_access` is called before `.data` returns the first alias of a gap."""
        self.is_open = False
        """Whether a gap is in progress."""
        self.saved_ids: set[int] = set()
        self.recent: list[ref[torch.Tensor]] = []
        """The aliases that the next boundary looks at."""
        self.sweep_at = SWEEP_AT
        self._state = state
        self._on_access = on_access
        self._sources: object = None
        self._memory = _SavedMemory(())
        self._held: list[tuple[torch.Tensor, Sequence[int]]] = []
        """The aliases that were taken in this gap."""
        self._carried: list[tuple[torch.Tensor, int]] = []
        """A few older aliases, with their versions at the boundary. A variable often holds one for a step."""
        self._kept = TensorWatch([])
        """The other older aliases."""
        self._kept_versions = b""
        self._written = NO_WRITES

    def start(self) -> None:
        """Begin to watch, and find the aliases that exist already."""
        if not _watches:
            skip_code(_DataAttribute.__get__.__code__)  # it also runs between the graphs of a compiled function
            torch.Tensor.data = _DataAttribute()  # type: ignore[assignment]
        _watches.append(self)
        self._follow_state()
        if _has_other_users(self._memory.stable):
            tensors = (value for value in gc.get_objects() if issubclass(type(value), torch.Tensor))
            self._keep([tensor for tensor in tensors if id(tensor) not in self.saved_ids])

    def remove(self) -> None:
        """Stop watching, and release all aliases."""
        if self in _watches:
            _watches.remove(self)
            if not _watches:
                del torch.Tensor.data
        self.is_open = False
        self._held = []
        self._carried = []
        self.recent = []
        self._kept = TensorWatch([])

    def forget(self) -> None:
        """End the gap and forget its writes, because the state as it is now will be saved."""
        if self.is_open:
            self.close()
        self._written = NO_WRITES

    def open(self) -> None:
        """Begin a gap, after `forget`."""
        if self._sources is not self._state._sources:
            self._follow_state()
        if self.recent:
            recent, self.recent = self.recent, []
            survivors = _alive(recent)
            if len(survivors) > MAX_CARRIED:
                self._keep(survivors)
            else:
                with PLAIN_READS():
                    self._carried = [(alias, alias._version) for alias in survivors if self._memory.find(alias)]
        if self._kept.tensors:
            self._kept_versions = self._read_kept_versions()
        self.is_open = True

    def close(self) -> None:
        """End the gap. Its writes are remembered until `forget`."""
        self._written = self.written()
        self.is_open = False
        if self._held or self._carried:
            self.recent += [ref(alias) for alias, _ in [*self._held, *self._carried]]
            self._held, self._carried = [], []

    def written(self) -> AliasWrites:
        """Return what the gap has written so far."""
        # Read in this order, a gap that another thread is closing loses no write.
        held, carried, is_open, earlier = tuple(self._held), self._carried, self.is_open, self._written
        if not is_open or not (held or carried or self._kept.tensors):
            return earlier
        with PLAIN_READS():
            through_new = earlier.through_new.union(*(indices for alias, indices in held if alias._version))
            changed = [alias for alias, version in carried if alias._version != version]
        if self._kept.tensors and (versions := self._read_kept_versions()) != self._kept_versions:
            before, now = memoryview(self._kept_versions).cast("Q"), memoryview(versions).cast("Q")
            changed += [alias for alias, old, new in zip(self._kept.tensors, before, now, strict=True) if old != new]
        return AliasWrites(through_new, earlier.through_older.union(*map(self._memory.find, changed)))

    @_eager
    def hold(self, tensor: torch.Tensor, alias: torch.Tensor) -> None:
        """Remember an alias of `tensor` that is taken in a gap, if it is one of the saved state."""
        indices = self._memory.find(tensor if id(tensor) in self._memory.wrappers else alias)
        if not indices:
            return
        if len(self._held) > self.sweep_at:
            self.sweep()
        elif not self._held:
            self._on_access()
        self._held.append((alias, indices))

    @_eager
    def sweep(self) -> None:
        """Forget the aliases that the script has dropped, but not the writes through them."""
        self._written = self.written()
        weak = [(ref(alias), indices) for alias, indices in self._held]
        self._held = []
        self._held = [(alias, indices) for reference, indices in weak if (alias := reference()) is not None]
        self.recent = [reference for reference in self.recent if reference() is not None]
        self.sweep_at = SWEEP_AT + 2 * (len(self._held) + len(self.recent))

    def _follow_state(self) -> None:
        sources = self._sources = self._state._sources
        memory = self._memory
        if memory.items is not self._state.items or memory.addresses != sources.addresses[: len(memory.addresses)]:
            memory = self._memory = _SavedMemory(self._state.items)
            self.saved_ids = memory.ids
            self._keep([wrapper for wrapper, _ in memory.wrappers.values() if isinstance(wrapper, torch.nn.Parameter)])

    def _keep(self, candidates: Sequence[torch.Tensor]) -> None:
        """Watch these tensors too, and release those that the script has dropped or that are no longer aliases."""
        earlier = [ref(alias) for alias in self._kept.tensors]
        self._kept = TensorWatch([])
        unique = {id(tensor): tensor for tensor in [*_alive(earlier), *candidates]}
        for item in self._memory.items:
            unique.pop(id(item.local), None)
        self._kept = TensorWatch([tensor for tensor in unique.values() if self._memory.find(tensor)])

    def _read_kept_versions(self) -> bytes:
        return self._kept.read(len(self._kept.tensors))[2]


def _alive(references: Iterable[ref[torch.Tensor]]) -> list[torch.Tensor]:
    return [tensor for reference in references if (tensor := reference()) is not None]


def _has_other_users(items: Sequence[TensorItem]) -> bool:
    """Return True if a storage has more users than its Python object and the saved tensors."""
    storages = {id(item.local): item.source.keep for item in items}.values()
    users: Counter[int] = Counter(storage._cdata for storage in storages)  # type: ignore[attr-defined]
    return any(torch._C._storage_Use_Count(storage) > count + 1 for storage, count in users.items())
