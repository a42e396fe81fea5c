"""The last known entries of the node registry, for use while Redis cannot provide them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from baftd.checkpoint.model.membership import NodeInfo, NodeLease

__all__ = ["KnownNodes"]


class KnownNodes:
    """A copy of the registry. This class does no I/O."""

    def __init__(self) -> None:
        self._leases: dict[str, NodeLease] = {}

    def leases(self) -> Sequence[NodeLease]:
        """Return the known nodes, sorted by name."""
        return [self._leases[name] for name in sorted(self._leases)]

    def infos(self) -> Sequence[NodeInfo]:
        """Return the metadata of the known nodes, sorted by name."""
        return [lease.info for lease in self.leases()]

    def update(self, leases: Iterable[NodeLease], *, keep: Iterable[str] | None = None) -> None:
        """Record a reply of the registry. With `keep`, forget all nodes that are in neither."""
        if keep is not None:
            self._leases = {name: self._leases[name] for name in keep if name in self._leases}
        self._leases |= {lease.info.name: lease for lease in leases}

    def learn(self, info: NodeInfo) -> None:
        """Record the addresses of a running daemon, which may have restarted since it last registered."""
        known = self._leases[info.name].info if info.name in self._leases else info
        info = replace(known, incarnation=info.incarnation, control=info.control, bulk=info.bulk, version=info.version)
        self._leases[info.name] = NodeLease(info, alive=True, silent=0.0)

    def corrected(self, leases: Sequence[NodeLease], alive: Mapping[str, bool]) -> Sequence[NodeLease]:
        """Return `leases`, with the liveness that interim coordinators observe for their members."""
        result = {lease.info.name: lease for lease in leases}
        for name, is_alive in alive.items():
            lease = result.get(name) or self._leases.get(name)
            if lease is not None:
                result[name] = NodeLease(lease.info, True, 0.0) if is_alive else replace(lease, alive=False)
        return [result[name] for name in sorted(result)]
