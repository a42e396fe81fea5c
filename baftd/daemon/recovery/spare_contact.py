"""Find out, while a node has no node rank, whether its daemon and the job's other daemons reach each other.

A blocked port does not show in Redis, so such a spare would otherwise fail two attempts just when it is needed. It asks
a few other nodes, the *witnesses*, to call it back. One answer is enough, because the others may be the broken ones.
While all is well, a check is one request to one member, whatever the size of the job. The probe of `baftd doctor` is
too heavy to repeat like this: it reads the list of nodes, measures memory and opens connections to the bulk ports.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from baftd.daemon.recovery.witnesses import ask_witnesses, choose_witnesses
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.runtime.fanout import REQUEST_TIMEOUT
from baftd.supervision.model.roster import Roster
from baftd.wire.messages.nodes.rendezvous import ReachReply

CHECK_INTERVAL = 10.0
MAX_FAILED_CHECKS = 2
"""A node is cut off after so many failed checks in a row."""
MEMBER_WITNESSES, IDLE_WITNESSES = 3, 2
MIN_WITNESSES = 2
"""A single failed connection does not show which of its ends is broken."""


class SpareContact:
    """Checks the contact of this node with the other nodes of one job."""

    def __init__(self, context: DaemonContext, job: str) -> None:
        self._context = context
        self._job = job
        self._task: asyncio.Task[None] | None = None
        self._due_at = 0.0
        self._failed_checks = 0

    @property
    def is_cut_off(self) -> bool:
        """See `RunReport.is_cut_off`."""
        return self._failed_checks >= MAX_FAILED_CHECKS

    def update(self, roster: Roster) -> None:
        """Start a check if one is due. Call this at every report of `baftd run`."""
        is_checking = self._task is not None and not self._task.done()
        if is_checking or self._context.clock() < self._due_at:
            return
        self._due_at = self._context.clock() + CHECK_INTERVAL
        is_idle = roster.phase != "over" and roster.attempts > 0 and self._context.node not in roster.members
        witnesses = self._choose_witnesses(roster) if is_idle else []
        if len(witnesses) < MIN_WITNESSES:
            self._failed_checks = 0
        else:
            self._task = self._context.tasks.start(self._check(witnesses, roster.attempt_id), f"contact of {self._job}")

    def _choose_witnesses(self, roster: Roster) -> list[str]:
        """Return members first. Each node asks different ones, and others again after a failed check."""
        here = self._context.node
        salt = f"{here} {self._failed_checks}"
        present = roster.nodes.keys() - {here, *roster.lost}
        members = present.intersection(roster.members)
        idle = present - members
        return choose_witnesses(members, MEMBER_WITNESSES, salt) + choose_witnesses(idle, IDLE_WITNESSES, salt)

    async def _check(self, witnesses: Sequence[str], attempt_id: str) -> None:
        if await self._is_reached(witnesses[:1], attempt_id) or await self._is_reached(witnesses[1:], attempt_id):
            self._failed_checks = 0
        else:
            self._failed_checks += 1

    async def _is_reached(self, witnesses: Sequence[str], attempt_id: str) -> bool:
        here = self._context.node

        def has_called_back(reply: ReachReply) -> bool:
            return here in reply.reached

        answers = await ask_witnesses(
            self._context, self._job, attempt_id, witnesses, [here], REQUEST_TIMEOUT, until_any=has_called_back
        )
        return answers.has_match
