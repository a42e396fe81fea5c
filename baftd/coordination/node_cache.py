"""A daemon's copy of the node registry, updated from the log that `lua/registry_log.lua` keeps."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from typing import Any

import msgpack

from baftd.checkpoint.model.membership import NodeInfo, NodeLease
from baftd.checkpoint.model.node_view import NodeView

__all__ = ["NodeCache"]

_DIGEST_LENGTH = 12
_RECENT_LEASES = 4
"""The lease periods of silence after which a loss is no longer recent."""


@dataclass(frozen=True)
class _Row:
    """A node's latest row in the log."""

    digest: bytes
    last_seen: float | None
    """The time of its last heartbeat, if it is stopped or overdue."""


@dataclass(frozen=True)
class _Entry:
    """A node's entry in the registry, as the lease that it has while its heartbeats are punctual."""

    punctual: NodeLease
    lease_seconds: float


class NodeCache:
    """Turns rows of the log and entries of the registry into views. This class does no I/O.

    An update consists of `apply_rows`, `add_entry` for each name in `outdated`, and `advance`.
    """

    def __init__(self) -> None:
        self.view = NodeView()
        self.cursor = b""
        """The position in the log up to which rows were applied."""
        self.outdated: set[bytes] = set()
        """The nodes whose cached entry is not the one that their row describes."""
        self.vanished: dict[str, NodeInfo] = {}
        """The nodes that were last known to be running, and that a whole log has not listed."""
        self._rows: dict[bytes, _Row] = {}
        self._digests: dict[bytes, bytes] = {}
        self._entries: dict[bytes, _Entry] = {}
        """Kept for the nodes that a restarted server has forgotten, since most will register the same entry again."""
        self._overdue: dict[bytes, float] = {}
        """The time of the last heartbeat of each node that is overdue or stopped, but not yet lost."""
        self._recently_lost: set[bytes] = set()
        self._has_changed = False

    def apply_rows(self, packed: bytes, cursor: bytes, *, is_whole: bool) -> None:
        """Apply the log's rows up to `cursor`. With `is_whole`, they replace all earlier rows."""
        unpacker = msgpack.Unpacker(raw=True)
        unpacker.feed(packed)
        changes: dict[bytes, _Row | None] = dict.fromkeys(self._rows) if is_whole else {}
        for item in unpacker:
            if isinstance(item, list):  # and not the header of a page
                changes[item[0]] = _parse_row(item)
        if is_whole:
            self._drop_entries(self._digests.keys() - self._rows.keys() - changes.keys())
            missing = (self.view.get(name.decode(errors="replace")) for name, row in changes.items() if row is None)
            self.vanished |= {lease.info.name: lease.info for lease in missing if lease and not lease.stopped}
        for name, row in changes.items():
            if row != self._rows.get(name):
                self._set_row(name, row)
        self.cursor = cursor

    def add_entry(self, name: bytes, packed: bytes) -> None:
        """Store a node's entry. If parsing raises an exception, the node is left out until its entry changes."""
        digest = hashlib.sha1(packed, usedforsecurity=False).hexdigest()[:_DIGEST_LENGTH].encode()
        self._digests[name] = digest
        if digest == self._rows[name].digest:
            self.outdated.discard(name)
        self._has_changed = True
        self._entries.pop(name, None)
        self._entries[name] = _parse_entry(name, packed)

    def advance(self, now: float, extension: float) -> None:
        """Update `view`, given that the rows were complete at the registry's time `now`.

        Leases last `extension` seconds longer, except for those that have already expired.
        """
        for name, last_seen in list(self._overdue.items()):
            if self._is_described(name) and now - last_seen >= self._entries[name].lease_seconds + extension:
                del self._overdue[name]
                self._recently_lost.add(name)
                self._has_changed = True
        if self._has_changed:
            self.view = NodeView((self._lease(name, now) for name in self._rows if name in self._entries), now)
            self._has_changed = False
        else:
            self.view = self.view.at(now)

    def recent_losses(self) -> list[NodeLease]:
        """Return the nodes that were lost within the last few lease periods, or since `forget_old_losses`."""
        return [self._lease(name, self.view.now) for name in sorted(self._recently_lost)]

    def forget_old_losses(self, reported: list[NodeLease]) -> None:
        """Stop returning those of the `reported` losses that are no longer recent."""
        for lease in reported:
            name = lease.info.name.encode()
            if name in self._recently_lost and lease.silent >= _RECENT_LEASES * self._entries[name].lease_seconds:
                self._recently_lost.remove(name)

    def _set_row(self, name: bytes, row: _Row | None) -> None:
        self._has_changed = True
        self._rows.pop(name, None)
        self._overdue.pop(name, None)
        self._recently_lost.discard(name)
        self.outdated.discard(name)
        if row is None:
            return
        self._rows[name] = row
        self.vanished.pop(name.decode(errors="replace"), None)
        if row.digest != self._digests.get(name):
            self.outdated.add(name)
        if row.last_seen is not None:
            self._overdue[name] = row.last_seen

    def _drop_entries(self, names: set[bytes]) -> None:
        for name in names:
            del self._digests[name]
            self._entries.pop(name, None)

    def _is_described(self, name: bytes) -> bool:
        """Return whether the node's row is about its cached entry. If not, it has just written a newer entry."""
        return name in self._entries and name not in self.outdated

    def _lease(self, name: bytes, now: float) -> NodeLease:
        punctual, last_seen = self._entries[name].punctual, self._rows[name].last_seen
        if last_seen is None or not self._is_described(name):
            return punctual
        return NodeLease(punctual.info, name in self._overdue, now - last_seen, punctual.stopped)


def _parse_row(item: list[Any]) -> _Row | None:
    if len(item) == 1:
        return None
    _, digest, last_seen = item
    return _Row(digest, None if last_seen is False else float(last_seen))


def _parse_entry(name: bytes, packed: bytes) -> _Entry:
    incarnation, metadata, lease_seconds, *flags = msgpack.unpackb(packed, raw=True)
    fields: dict[str, Any] = msgpack.unpackb(metadata)
    fields.setdefault("protocol", 1)  # Release 0.1.0 did not store one.
    known = {field: str(fields[field]) for field in NodeInfo.__dataclass_fields__ if field in fields}
    known |= {"name": name.decode(), "incarnation": incarnation.decode()}
    return _Entry(NodeLease(NodeInfo(**known), True, 0.0, stopped=flags[:1] == [True]), float(lease_seconds))
