"""Run the job script in Redis, and cache each job's latest view and history from the replies."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cache, partial
from typing import Any

from baftd import __version__
from baftd.checkpoint.commit.events import CommitPolicy
from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.ids import check_job_name
from baftd.checkpoint.model.view import JobView
from baftd.coordination import redis_wire as wire
from baftd.coordination.redis_link import Arguments, RedisLink, Script, parsing_reply
from baftd.coordination.redis_wire import CachedJob
from baftd.coordination.script_clock import ScriptClock
from baftd.errors import ProtocolError, Unreachable

__all__ = ["CommandReply", "RedisJobs"]

_MOVED = b"moved "
"""Precedes the job's stored server identity, if the caller has another one. See `check_store` in store.lua."""


@cache
def _script() -> Script:
    """Return the Lua script that makes a job's decisions."""
    return Script.read("clock", "state", "cadence", "store", "memory", "copies", "durable", "participants", "commands")


@dataclass(frozen=True)
class CommandReply:
    """The reply to a script command."""

    result: Any
    view: JobView
    """The view right after the command. The cache may be newer by the time the reply is used."""
    since: str = ""
    """ID of the latest entry in the job's stream before the command."""
    added: str = ""
    """ID of the stream entry that the command added, or empty if none."""


class RedisJobs:
    """Runs job commands and caches the resulting state. Use it from a single event loop."""

    def __init__(
        self, link: RedisLink, policy: CommitPolicy, *, random_bits: Callable[[], int], time: Callable[[], float] | None
    ) -> None:
        """Create the client. A `time` of None uses the server's clock."""
        self._link = link
        self._policy = policy
        self._random_bits = random_bits
        self._time = time
        self._cache: dict[str, CachedJob] = {}
        self._newest_epochs: dict[str, int] = {}
        """Each job's highest epoch in any reply, including replies from former servers."""
        self._other_stores: dict[str, str] = {}
        """Each job's newest store ID from another coordinator."""
        self._clocks: dict[str, ScriptClock] = {}

    def cached(self, job: str) -> CachedJob:
        """Return the cached state from the latest reply."""
        return self._cache.get(job, CachedJob())

    def view(self, job: str) -> JobView:
        """Return the latest view, or an empty one for an unknown job."""
        view = self.cached(job).view
        return view if view is not None else wire.empty_view(self._policy)

    def forget(self, job: str) -> None:
        """Drop a job's cache but keep its store ID. Nodes know that ID, so a new job's ID must sort after it."""
        self._cache[job] = CachedJob(self.cached(job).store)
        self._newest_epochs.pop(job, None)
        self._clocks.pop(job, None)

    def supersede(self, job: str, store: str) -> None:
        """Make the job's next command start a store whose ID sorts after `store`, unless it has one already."""
        self._other_stores[job] = max(store, self._other_stores.get(job, ""))

    def check_not_lost(self, job: str, epoch: int, history: History) -> None:
        """Raise `Unreachable` if `history` lacks an epoch that the server had before. The nodes will restore it."""
        if history.epoch < epoch <= self._newest_epochs.get(job, 0):
            raise Unreachable(
                f"job {job}: {self._link.address} has lost fencing epoch {epoch} in a failover or restart.",
                hint="Try again in a few seconds, when the daemons have reported it.",
            )

    async def execute(self, job: str, command: str, arguments: Mapping[str, Any]) -> CommandReply:
        """Run a command. Raise `Unreachable`, or `FormatError` if Redis holds data that no daemon wrote."""
        known = self.cached(job)
        time = self._time() if self._time is not None else None
        packed = wire.pack(arguments)

        other_store = self._other_stores.get(job, "")
        claimed = known if known.store >= other_store else CachedJob(other_store)
        clock = self._clocks.get(job) or ScriptClock()
        sent_at = 0.0

        def ask(replaces: bytes | None, server: str) -> tuple[str, bytes, bytes]:
            nonlocal sent_at
            sent_at = clock.local_time()
            bits = self._random_bits()
            context = wire.pack_context(claimed, self._policy, server, replaces, bits, time, clock.expected())
            return command, context, packed

        def confirm_identity(reply: bytes) -> Arguments | None:
            return partial(ask, reply.removeprefix(_MOVED)) if reply.startswith(_MOVED) else None

        keys = [f"baft:{{{check_job_name(job)}}}:state"]
        reply = await self._link.evaluate(_script(), keys, partial(ask, None), confirm_identity)
        if reply.startswith(_MOVED):
            raise Unreachable(f"job {job}: the server behind {self._link.address} has changed; try again.")
        if reply.startswith(b"incompatible "):
            _, layout, release = reply.decode(errors="replace").split(" ", 2)
            raise ProtocolError(
                f"the state of job {job} in Redis was written by baftd {release[:64]} in format {layout[:16]}, which "
                f"this daemon, baftd {__version__}, cannot read.",
                field="protocol",
                hint="Upgrade this daemon.",
            )
        if not reply:
            return CommandReply(None, wire.empty_view(self._policy))
        with parsing_reply(f"job {job}", self._link.address):
            store, packed_view, lineage, records, highest, since, added, result, now = wire.unpack(reply)
            if now is not False:
                clock.observe(now, sent_at)
                self._clocks[job] = clock
            view = self.update_cache(job, known, store.decode(), packed_view, int(lineage), records, int(highest))
            return CommandReply(result, view, since.decode(), added.decode() if added else "")

    def update_cache(
        self, job: str, previous: CachedJob, store: str, packed_view: Any, lineage: int, records: Any, highest: int
    ) -> JobView:
        """Cache the state from a reply or stream entry unless a newer one is cached.

        Return the view that it carries.
        """
        history = wire.update_history(previous.history, records, highest)
        assert history is not None
        history.observe_step(highest)
        self._newest_epochs[job] = max(self._newest_epochs.get(job, 0), history.epoch)
        view = previous.view if packed_view is False else wire.unpack_view(store, packed_view, history)
        assert view is not None
        current = self.cached(job)
        if (store, view.version, lineage) >= (current.store, current.version, current.lineage):
            self._cache[job] = CachedJob(store, view.version, lineage, view, history)
        return view
