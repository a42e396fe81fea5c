"""An immutable view of the registered nodes, with lookups whose cost does not depend on their number."""

from __future__ import annotations

import copy
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Any, TypeVar, cast, overload

from baftd.checkpoint.model.membership import NodeLease

__all__ = ["NodeView"]

T = TypeVar("T")


class NodeView(Sequence[NodeLease]):
    """The leases of the registered nodes at one moment, sorted by name.

    Only iteration takes time in proportion to the cluster. Code that runs periodically uses the other methods.
    """

    def __init__(self, leases: Iterable[NodeLease] = (), now: float = 0.0) -> None:
        """Create the view. Of two leases with the same name, the later one counts. `now` is the registry's time."""
        self.now = now
        self.version = object()
        """Shared by the views that differ only in how long the absent nodes have been silent."""
        self._created_at = now
        self._leases = {lease.info.name: lease for lease in leases}
        self._names = sorted(self._leases)
        self._absent = [name for name in self._names if _is_absent(self._leases[name])]
        self._derived: dict[Hashable, Any] = {}

    def get(self, name: str) -> NodeLease | None:
        """Return a node's lease, or None if the node is not registered."""
        return self._current(name) if name in self._leases else None

    def absent(self) -> list[NodeLease]:
        """Return the leases of the nodes that are overdue, lost or stopped, sorted by name."""
        return [self._current(name) for name in self._absent]

    def derive(self, function: Callable[..., T], *arguments: Hashable) -> T:
        """Return `function(view, *arguments)`, which is computed once per `version`.

        `function` must be the same object in every call, and must not read `silent`. Do not modify the result.
        """
        key = (function, arguments)
        if key not in self._derived:
            self._derived[key] = function(self, *arguments)
        return cast(T, self._derived[key])

    def at(self, now: float) -> NodeView:
        """Return the view for a later moment, given that no node has changed its state."""
        view = copy.copy(self)
        view.now = now
        return view

    def __len__(self) -> int:
        return len(self._names)

    def __iter__(self) -> Iterator[NodeLease]:
        return map(self._current, self._names)

    @overload
    def __getitem__(self, index: int) -> NodeLease: ...

    @overload
    def __getitem__(self, index: slice) -> Sequence[NodeLease]: ...

    def __getitem__(self, index: int | slice) -> NodeLease | Sequence[NodeLease]:
        if isinstance(index, slice):
            return [self._current(name) for name in self._names[index]]
        return self._current(self._names[index])

    def _current(self, name: str) -> NodeLease:
        lease = self._leases[name]
        if not _is_absent(lease):
            return lease
        return replace(lease, silent=lease.silent + (self.now - self._created_at))


def _is_absent(lease: NodeLease) -> bool:
    return lease.silent > 0 or lease.stopped or not lease.alive
