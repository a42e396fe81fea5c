"""Give the durable directory an ID of its own if it turns out to be a copy of other nodes' directory."""

from __future__ import annotations

from baftd.checkpoint.model.membership import running_nodes
from baftd.checkpoint.model.node_view import NodeView
from baftd.daemon.runtime.context import DaemonContext
from baftd.storage.filesystem.sharing import Marker, MarkerFiles, SharingEvidence, neighbors
from baftd.storage.filesystem.store_id import StoreGuard

__all__ = ["SharingCheck"]


class SharingCheck:
    """Looks for the markers of the nodes that have registered the same store as this one.

    Args:
        markers: Its own marker has been written and registered.
    """

    def __init__(self, context: DaemonContext, guard: StoreGuard, markers: MarkerFiles) -> None:
        self._context = context
        self._guard = guard
        self._markers = markers
        self._evidence = SharingEvidence()
        self._peers: set[Marker] = set()
        self._is_suspected = False
        self._is_copy = False
        self._has_cleaned_up = False

    def observe(self, nodes: NodeView) -> None:
        """Select the markers that the next `probe` looks for."""
        self._peers = nodes.derive(_neighbors, self._guard.store, self._context.node)

    def probe(self) -> None:
        """Look for the markers, or act on a confirmed verdict. Blocks. Raises `OSError`, `BaftError`."""
        markers, guard, peers = self._markers, self._guard, self._peers
        markers.write()  # a cleanup of old files may have removed it
        if peers and not self._has_cleaned_up:
            markers.remove_earlier()
            self._has_cleaned_up = True
        if self._is_copy:
            guard.renew_id()
            self._is_copy = self._is_suspected = False
            return
        missing = {marker for marker in self._evidence.unseen(peers) if not markers.exists(marker)}
        # In a directory that was just created again, the other nodes have yet to put their markers back.
        is_certain = guard.is_local and not guard.has_created_id
        self._is_suspected = self._evidence.is_copy(peers, missing, self._context.clock(), is_certain=is_certain)

    async def confirm(self) -> bool:
        """Return whether the next `probe` renews the ID. A daemon that has restarted meanwhile has another marker."""
        if self._is_suspected:
            searched = self._peers
            self.observe(await self._context.coordinator.nodes())
            self._is_copy = bool(self._peers) and self._evidence.unseen(searched) <= self._peers
        return self._is_copy


def _neighbors(nodes: NodeView, store: str, node: str) -> set[Marker]:
    markers = [Marker(info.name, info.marker) for info in running_nodes(nodes) if info.marker and info.store == store]
    return neighbors(markers, node)
