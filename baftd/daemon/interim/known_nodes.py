"""The last known entries of the node registry, for use while Redis cannot provide them."""

from __future__ import annotations

from collections.abc import Container, Mapping, Sequence
from dataclasses import replace

from baftd.checkpoint.model.membership import NodeInfo, NodeLease
from baftd.checkpoint.model.node_view import NodeView

__all__ = ["KnownNodes"]


class KnownNodes:
    """The last view of the registry, and the nodes that it lacks. This class does no I/O."""

    def __init__(self) -> None:
        self._latest = NodeView()
        self._others: dict[str, NodeLease] = {}
        """The nodes that the registry has forgotten, and those that were learned since its last reply."""
        self._combined: NodeView | None = None
        self._corrected = NodeView()
        self._corrected_for: tuple[object, Mapping[str, bool]] | None = None

    @property
    def is_empty(self) -> bool:
        """Return True if no node is known."""
        return not self._latest and not self._others

    @property
    def count(self) -> int:
        """The approximate number of known nodes, in constant time."""
        return len(self._latest) + len(self._others)

    def leases(self) -> NodeView:
        """Return the known nodes."""
        if self._combined is None:
            self._combined = NodeView([*self._latest, *self._others.values()], self._latest.now)
        return self._combined

    def infos(self) -> Sequence[NodeInfo]:
        """Return the metadata of the known nodes, sorted by name."""
        return [lease.info for lease in self.leases()]

    def update(self, view: NodeView, *, keep: Container[str] | None = None) -> None:
        """Record a reply of the registry. With `keep`, forget all nodes that are in neither."""
        known = self._others
        if view.version is not self._latest.version:
            known = {lease.info.name: lease for lease in self._latest} | known
        self._others = {
            name: lease for name, lease in known.items() if view.get(name) is None and (keep is None or name in keep)
        }
        self._latest = view
        self._combined = None

    def learn(self, info: NodeInfo) -> None:
        """Record the addresses of a running daemon, which may have restarted since it last registered."""
        lease = self._others.get(info.name) or self._latest.get(info.name)
        known = info if lease is None else lease.info
        info = replace(known, incarnation=info.incarnation, control=info.control, bulk=info.bulk, version=info.version)
        learned = NodeLease(info, alive=True, silent=0.0)
        if learned != lease:
            self._others[info.name] = learned
            self._combined = None
            self._corrected_for = None

    def corrected(self, view: NodeView, alive: Mapping[str, bool]) -> NodeView:
        """Return `view`, with the liveness that interim coordinators observe for their members."""
        if not alive:
            return view
        if self._corrected_for != (view.version, alive):
            members = []
            for name, is_alive in alive.items():
                if lease := view.get(name) or self._others.get(name):
                    members.append(NodeLease(lease.info, True, 0.0) if is_alive else replace(lease, alive=False))
            self._corrected = NodeView([*view, *members], view.now)
            self._corrected_for = (view.version, alive)
        return self._corrected.at(view.now)
