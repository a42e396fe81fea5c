"""Jobs as their state in Redis says: the script that decides, and what is known here of its answers."""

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
    """The program that decides for a job."""
    parts = ("state", "cadence", "store", "memory", "copies", "durable", "commands")
    return Script("\n".join((files("baftd.coordination") / "lua" / f"{name}.lua").read_text() for name in parts))


@dataclass(frozen=True)
class Decided:
    """The answer to a command."""

    result: Any
    view: JobView
    """The job as the command has left it. What is known here may be newer when the answer is made use of."""
    since: str = ""
    """The newest entry of the job's stream before the command."""
    told: str = ""
    """The entry that it added; "": none."""


class RedisJobs:
    """See the module's docstring. Belongs to one event loop."""

    def __init__(
        self, link: RedisLink, policy: Policy, *, random_bits: Callable[[], int], time: Callable[[], float] | None
    ) -> None:
        """`time`: None: the server's."""
        self._link = link
        self._policy = policy
        self._random_bits = random_bits
        self._time = time
        self._known: dict[str, Known] = {}

    def known(self, job: str) -> Known:
        """What the newest answer has said."""
        return self._known.get(job, Known())

    def view(self, job: str) -> JobView:
        """The newest view; an empty one of a job that nobody knows."""
        view = self.known(job).view
        return view if view is not None else wire.empty_view(self._policy)

    def forget(self, job: str) -> None:
        """The job is no more. Nodes know its store: that of a new job of this name must sort after it."""
        self._known[job] = Known(self.known(job).store)

    async def ask(self, job: str, command: str, arguments: Mapping[str, Any]) -> Decided:
        """Have a command carried out. Raises `Unreachable`, and `FormatError` for what no daemon has written there."""
        known = self.known(job)
        time = self._time() if self._time is not None else None
        packed = wire.pack(arguments)

        def ask(server: str) -> tuple[str, bytes, bytes]:
            return command, wire.asking(known, self._policy, server, self._random_bits(), time), packed

        reply = await self._link.evaluate(_script(), [f"baft:{{{check_job_name(job)}}}:state"], ask)
        if reply == b"moved":
            await self._link.close()
            raise Unreachable(f"job {job}: the server behind {self._link.address} has changed; ask again.")
        if not reply:
            return Decided(None, wire.empty_view(self._policy))
        with readable(f"job {job}", self._link.address):
            store, shown, lineage, records, highest, since, told, result = wire.unpack(reply)
            view = self.take(job, known, store.decode(), shown, int(lineage), records, int(highest))
            return Decided(result, view, since.decode(), told.decode() if told else "")

    def take(self, job: str, asked: Known, store: str, shown: Any, lineage: int, records: Any, highest: int) -> JobView:
        """Keep what an answer or an entry says, unless something newer is known. The view that it speaks of."""
        history = asked.history if records is False else wire.history_of(records, highest)
        assert history is not None
        history.see_step(highest)
        view = asked.view if shown is False else wire.view_of(store, shown, history)
        assert view is not None
        now = self.known(job)
        if (store, view.version, lineage) >= (now.store, now.version, now.lineage):
            self._known[job] = Known(store, view.version, lineage, view, history)
        return view
