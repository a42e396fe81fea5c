"""The rosters of `baftd run --nnodes` in Redis. See `lua/roster.lua`."""

from __future__ import annotations

import hashlib
import zlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from msgspec import DecodeError, msgpack

from baftd.checkpoint.model.ids import check_job_name, is_job_name
from baftd.coordination.redis_link import RedisLink, Script, Text, parsing_reply
from baftd.errors import FormatError
from baftd.supervision.model.account import Account
from baftd.supervision.model.roster import ROSTER_FORMAT, Roster, RunReport
from baftd.supervision.model.roster_patch import apply_patch, make_patch
from baftd.supervision.roster.rules import UNRESPONSIVE, Observation
from baftd.supervision.stored_roster import decode_roster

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


class _Copy(NamedTuple):
    """A roster, and the digest of the stored bytes that it stands for.

    `decode_roster` may have migrated it, so encoding it again need not give those bytes. Every node migrates them in
    the same way, so a patch applies wherever the digest matches.
    """

    roster: Roster
    digest: bytes


class RedisRosters:
    """Reads and writes rosters. Every call may raise `Unreachable`. `time` None is the server's clock."""

    def __init__(self, link: RedisLink, time: Callable[[], float] | None) -> None:
        self._link, self._time = link, time
        self._script = Script.read("clock", "roster")
        self._cache: dict[str, _Copy] = {}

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
        packed = msgpack.encode(new)
        written = _Copy(new, _digest(packed))
        known = self._cache.get(job)
        if known is None or known.roster is not old:
            known = None if old is None else _Copy(old, _digest(msgpack.encode(old)))
        patch = b"" if known is None else _pack_patch(known, written)
        return await self._execute(job, "write", known, job, new.tag, new.version, packed, patch, written=written)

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
        self, job: str, command: str, known: _Copy | None, *arguments: Text, written: _Copy | None = None
    ) -> Stored:
        def complete(server: str) -> tuple[Text, ...]:
            now = "" if self._time is None else repr(self._time())
            revision = (known.roster.tag, known.roster.version) if known else ("", "")
            return command, now, self._link.run_id, *revision, *arguments

        reply = await self._link.evaluate(self._script, [*_keys(job), _JOBS], complete)
        now, idle, observed, tag, update, entries = reply
        try:
            if isinstance(update, list):
                current = _follow_patches(known, update, tag)
            elif update:
                current = _Copy(decode_roster(update), _digest(update))
            else:
                current = next((copy for copy in (known, written) if copy and copy.roster.tag.encode() == tag), None)
            if current is not None and current.roster.format > ROSTER_FORMAT:
                raise DecodeError(f"it has format {current.roster.format}")
            reports = {node.decode(): msgpack.decode(report, type=RunReport) for node, report, _ in entries or ()}
        except (DecodeError, zlib.error) as error:
            hint = "Use one version of baftd on all nodes, and check whether something else writes to that server."
            raise FormatError(f"cannot read the roster of job {job} in Redis: {error}.", hint=hint) from None

        roster = None
        if current is not None:
            self._cache[job] = current
            roster = current.roster
        elif isinstance(update, list):
            whole = await self._execute(job, "read", None)
            roster = whole.roster
            if roster is None or roster.tag.encode() != tag:  # the reports are older than this roster
                return whole
        seen = None
        if reports:
            silent = dict.fromkeys(roster.nodes if roster else (), float(observed))
            seen = Observation(float(now), reports, silent | {node.decode(): float(s) for node, _, s in entries})
        return Stored(roster, float(now), float(idle), seen)


def _digest(packed: bytes) -> bytes:
    return hashlib.blake2b(packed, digest_size=8).digest()


def _pack_patch(old: _Copy, new: _Copy) -> bytes:
    return zlib.compress(msgpack.encode((old.digest, new.digest, make_patch(old.roster, new.roster))))


def _follow_patches(known: _Copy | None, patches: Sequence[bytes | None], tag: bytes) -> _Copy | None:
    """Return the roster with this tag, or None unless the patches lead from `known` to it."""
    for packed in patches:
        if known is None or not packed:
            return None
        base, digest, patch = msgpack.decode(zlib.decompress(packed), type=tuple[bytes, bytes, bytes])
        known = _Copy(apply_patch(known.roster, patch), digest) if base == known.digest else None
    return known if known is not None and known.roster.tag.encode() == tag else None


def _keys(job: str) -> list[str]:
    return [f"baft:roster:{{{check_job_name(job)}}}{suffix}" for suffix in ("", ":reports", ":seen")]
