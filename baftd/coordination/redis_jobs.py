"""Run the job script in Redis, and cache each job's latest view and history from the replies."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cache
from importlib.resources import files
from typing import Any

from baftd.checkpoint.commit.machine import Policy
from baftd.checkpoint.model.ids import check_job_name
from baftd.checkpoint.model.metadata import JobView
from baftd.coordination import redis_wire as wire
from baftd.coordination.redis_link import RedisLink, Script, readable
from baftd.coordination.redis_wire import Known
from baftd.errors import Unreachable

__all__ = ["Decided", "RedisJobs"]


@cache
def _script() -> Script:
    """Return the Lua script that makes a job's decisions."""
    parts = ("state", "cadence", "store", "memory", "copies", "durable", "commands")
    return Script("\n".join((files("baftd.coordination") / "lua" / f"{name}.lua").read_text() for name in parts))


@dataclass(frozen=True)
class Decided:
    """The reply to a script command."""

    result: Any
    view: JobView
    """The view right after the command. The cache may be newer by the time the reply is used."""
    since: str = ""
    """ID of the latest entry in the job's stream before the command."""
    told: str = ""
    """ID of the stream entry that the command added, or empty if none."""


class RedisJobs:
    """Runs job commands and caches the resulting state. Use it from a single event loop."""

    def __init__(
        self, link: RedisLink, policy: Policy, *, random_bits: Callable[[], int], time: Callable[[], float] | None
    ) -> None:
        """Create the client. A `time` of None uses the server's clock."""
        self._link = link
        self._policy = policy
        self._random_bits = random_bits
        self._time = time
        self._known: dict[str, Known] = {}

    def known(self, job: str) -> Known:
        """Return the cached state from the latest reply."""
        return self._known.get(job, Known())

    def view(self, job: str) -> JobView:
        """Return the latest view, or an empty one for an unknown job."""
        view = self.known(job).view
        return view if view is not None else wire.empty_view(self._policy)

    def forget(self, job: str) -> None:
        """Drop a job's cache but keep its store ID. Nodes know that ID, so a new job's ID must sort after it."""
        self._known[job] = Known(self.known(job).store)

    async def ask(self, job: str, command: str, arguments: Mapping[str, Any]) -> Decided:
        """Run a command. Raise `Unreachable`, or `FormatError` if Redis holds data that no daemon wrote."""
        known = self.known(job)
        time = self._time() if self._time is not None else None
        packed = wire.pack(arguments)

        def ask(server: str) -> tuple[str, bytes, bytes]:
            return command, wire.asking(known, self._policy, server, self._random_bits(), time), packed

        reply = await self._link.evaluate(_script(), [f"baft:{{{check_job_name(job)}}}:state"], ask)
        if reply == b"moved":
            await self._link.close()
            raise Unreachable(f"job {job}: the server behind {self._link.address} has changed; try again.")
        if not reply:
            return Decided(None, wire.empty_view(self._policy))
        with readable(f"job {job}", self._link.address):
            store, packed_view, lineage, records, highest, since, added, result = wire.unpack(reply)
            view = self.take(job, known, store.decode(), packed_view, int(lineage), records, int(highest))
            return Decided(result, view, since.decode(), added.decode() if added else "")

    def take(self, job: str, asked: Known, store: str, shown: Any, lineage: int, records: Any, highest: int) -> JobView:
        """Cache the state from a reply or stream entry unless a newer one is cached. Return the view that it
        carries.
        """
        history = asked.history if records is False else wire.history_of(records, highest)
        assert history is not None
        history.see_step(highest)
        view = asked.view if shown is False else wire.view_of(store, shown, history)
        assert view is not None
        current = self.known(job)
        if (store, view.version, lineage) >= (current.store, current.version, current.lineage):
            self._known[job] = Known(store, view.version, lineage, view, history)
        return view
