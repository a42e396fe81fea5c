"""The registry of nodes in Redis: who takes part, where it is reached, and whether it still says that it lives."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from functools import cache
from importlib.resources import files
from typing import Any

import msgpack

from baftd.checkpoint.model.membership import NodeFacts, NodeLease
from baftd.coordination.redis_link import LONGEST_PAUSE, RedisLink, Script, readable
from baftd.errors import FormatError, TryAgain
from baftd.telemetry import get_logger

__all__ = ["BEATS", "Beat", "NodeRegistry", "Silent"]

_KEYS = ("baft:nodes", "baft:nodes:seen", "baft:nodes:unsure")
BEATS = 3
"""Times within its lease that a node says that it lives."""
_POLL = 0.25
"""Seconds between two looks at a lease that may be about to end."""


@cache
def _script() -> Script:
    return Script((files("baftd.coordination") / "lua" / "registry.lua").read_text())


@dataclass(frozen=True)
class Silent:
    """A node that has not said for `seconds`, longer than its lease, that it lives."""

    name: str
    incarnation: str
    seconds: float


@dataclass(frozen=True)
class Beat:
    """What a node hears when it says that it lives."""

    silent: tuple[Silent, ...] = ()
    late: bool = False
    """Its own lease had ended: the others may have taken it for lost."""
    forgotten: bool = False
    """The server did not know it any more."""


class NodeRegistry:
    """See the module's docstring. Belongs to one event loop."""

    def __init__(self, link: RedisLink, *, lease: float, time: Callable[[], float] | None) -> None:
        """`lease`: seconds after which a silent node is lost. `time`: None: the server's."""
        self.lease = lease
        self._link = link
        self._time = time
        self._facts = NodeFacts("", "")
        self._registered = False
        self._log = get_logger("coordination")

    async def register(self, facts: NodeFacts) -> None:
        """Take the name. Waits for the lease of a daemon that is gone; raises `TryAgain` if it still lives."""
        self._facts = facts
        seen: float | None = None
        while True:
            found = await self._ask("register")
            if found[0] == b"lives":
                self._registered = True
                return
            name, incarnation, _, silent, lease, _ = found[1]
            if seen is not None and silent < seen:
                raise TryAgain(
                    f"a daemon of node {name.decode()!r} lives already (incarnation {incarnation.decode()[:16]}), "
                    f"with other memory than this one's.",
                    hint="Two machines must not have one name: set node = ... in baftd.toml of one of them.",
                )
            seen = silent
            await asyncio.sleep(min(max(lease - silent, 0.01), _POLL))

    async def beat(self) -> Beat:
        """Say that this node lives. Raises `TryAgain` if another daemon has its name."""
        found = await self._ask("beat")
        if found[0] == b"taken":
            raise TryAgain(f"another daemon has taken the name of node {self._facts.name!r}.")
        silent = tuple(Silent(one[0].decode(), one[1].decode(), float(one[2])) for one in found[1])
        return Beat(silent, bool(found[2]), bool(found[3]))

    async def leave(self) -> None:
        """Say that this node's daemon was stopped: once its lease is over it is not lost, but away."""
        if self._registered:
            await self._ask("leave")

    async def all(self, *, sure: bool = False) -> Sequence[NodeLease]:
        """Every node that is known, by name.

        `sure`: after the server was away or has lost its data, wait until all that live have said so again."""
        loop = asyncio.get_running_loop()
        until = loop.time() + self._patience
        nodes, unsure = await self._ask("nodes")
        while sure and unsure and loop.time() < until:
            await asyncio.sleep(min(unsure, _POLL))
            nodes, unsure = await self._ask("nodes")
        found = []
        for name, incarnation, packed, silent, lease, stopped in nodes:
            try:
                with readable(f"node {name!r}", self._link.address):
                    facts: dict[str, Any] = msgpack.unpackb(packed)
                    known = {name: str(facts[name]) for name in NodeFacts.__dataclass_fields__ if name in facts}
                    known |= {"name": name.decode(), "incarnation": incarnation.decode()}
                    found.append(NodeLease(NodeFacts(**known), silent < lease, silent, bool(stopped)))
            except FormatError as error:  # the others are known all the same
                self._log.warning("node_unreadable", why=str(error))
        return sorted(found, key=lambda one: one.facts.name)

    @property
    def _patience(self) -> float:
        """Seconds within which every node that lives says so to a server that is back."""
        return self.lease / BEATS + LONGEST_PAUSE

    async def _ask(self, command: str) -> Any:
        facts = self._facts
        now = "" if self._time is None else repr(self._time())
        packed = msgpack.packb(asdict(facts))
        patience = self._patience if self._registered else 0.0
        asked = (command, facts.name, facts.incarnation, packed, self.lease, now, patience)
        reply = await self._link.evaluate(_script(), _KEYS, lambda server: asked)
        with readable("its nodes", self._link.address):
            return msgpack.unpackb(reply, raw=True)
