"""The rosters of `baftd run --nnodes` in Redis. See `lua/roster.lua`."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from importlib.resources import files

from msgspec import DecodeError, msgpack

from baftd.checkpoint.model._account import Account
from baftd.checkpoint.model._roster import ROSTER_FORMAT, Roster, RunReport
from baftd.checkpoint.model.ids import check_job_name, is_job_name
from baftd.coordination._roster import UNRESPONSIVE, Observation
from baftd.coordination.redis_link import RedisLink, Script, Text, parsing_reply
from baftd.errors import FormatError

_JOBS = "baft:rosters"
SETTLE_TIME = UNRESPONSIVE + 0.5
"""Seconds without decisions after an outage. They exceed the links' backoff, so every live node reports within them."""


@dataclass(frozen=True)
class Stored:
    """A job's roster at the time `now`, and the seconds since any node reported. Treat the roster as read-only."""

    roster: Roster | None
    now: float
    idle: float
    observation: Observation | None
    """All reports, if it is this node's turn to decide."""


class RedisRosters:
    """Reads and writes rosters. Every call may raise `Unreachable`. `time` None is the server's clock."""

    def __init__(self, link: RedisLink, time: Callable[[], float] | None) -> None:
        self._link, self._time = link, time
        self._script = Script((files("baftd.coordination") / "lua" / "roster.lua").read_text())
        self._cache: dict[str, Roster] = {}

    async def jobs(self) -> list[str]:
        """Return the jobs that have a roster or an account."""
        names = (name.decode(errors="replace") for name in await self._link.request("SMEMBERS", _JOBS))
        return sorted(filter(is_job_name, names))

    async def read(self, job: str) -> Stored:
        """Return a job's roster."""
        return await self._execute(job, "read", self._cache.get(job))

    async def sync(self, job: str, node: str, report: RunReport, lease: float) -> Stored:
        """Store a node's report, and return the roster."""
        return await self._execute(job, "sync", self._cache.get(job), node, msgpack.encode(report), lease, SETTLE_TIME)

    async def write(self, job: str, old: Roster | None, new: Roster) -> Stored:
        """Replace `old` with `new` unless another node was faster, and return what is stored."""
        return await self._execute(job, "write", old, job, new.tag, msgpack.encode(new), written=new)

    async def exchange_imports(self, job: str, data: bytes) -> bytes:
        """See `WarmImports`."""
        if not data:
            return await self._link.request("HGET", _keys(job)[0], "imports") or b""
        await self._link.request("HSET", _keys(job)[0], "imports", data)
        return b""

    async def write_account(self, job: str, account: Account) -> None:
        """Store the account of a run without a roster. That of the last node to write is kept."""
        await self._link.request("HSET", _keys(job)[0], "account", msgpack.encode(account))
        await self._link.request("SADD", _JOBS, job)

    async def read_account(self, job: str) -> Account | None:
        """Return what `write_account` has stored."""
        packed = await self._link.request("HGET", _keys(job)[0], "account")
        with parsing_reply(f"job {job}", self._link.address):
            return msgpack.decode(packed, type=Account) if packed else None

    async def forget(self, job: str) -> None:
        """Delete a job's roster."""
        await self._link.request("UNLINK", *_keys(job))
        await self._link.request("SREM", _JOBS, job)
        self._cache.pop(job, None)

    async def _execute(
        self, job: str, command: str, known: Roster | None, *arguments: Text, written: Roster | None = None
    ) -> Stored:
        def complete(server: str) -> tuple[Text, ...]:
            now = "" if self._time is None else repr(self._time())
            return command, now, self._link.run_id, known.tag if known else "", *arguments

        reply = await self._link.evaluate(self._script, [*_keys(job), _JOBS], complete)
        now, idle, observed, tag, packed, entries = reply
        roster, seen = next((one for one in (known, written) if one and one.tag.encode() == tag), None), None
        try:
            roster = msgpack.decode(packed, type=Roster) if packed else roster
            if roster is not None and roster.format > ROSTER_FORMAT:
                raise DecodeError(f"it has format {roster.format}")
            if entries:
                reports = {node.decode(): msgpack.decode(report, type=RunReport) for node, report, _ in entries}
                silent = dict.fromkeys(roster.nodes if roster else (), float(observed))
                seen = Observation(float(now), reports, silent | {node.decode(): float(s) for node, _, s in entries})
        except DecodeError as error:
            hint = "Use one version of baftd on all nodes, and check whether something else writes to that server."
            raise FormatError(f"cannot read the roster of job {job} in Redis: {error}.", hint=hint) from None
        if roster is not None:
            self._cache[job] = roster
        return Stored(roster, float(now), float(idle), seen)


def _keys(job: str) -> list[str]:
    return [f"baft:roster:{{{check_job_name(job)}}}{suffix}" for suffix in ("", ":reports", ":seen")]
