"""The interim coordinator of one attempt: a `JobCoordinator` in memory, whose members fetch its events by long poll.

It stores nothing, because the members' manifests record everything that must last. It never opens an epoch.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable, Collection, Container, Sequence
from dataclasses import dataclass

from baftd.checkpoint.commit.cadence import CadenceAgreement
from baftd.checkpoint.commit.events import CommitPolicy, CoordinatorEvent, NodeNotJoined, WriteManifest
from baftd.checkpoint.commit.machine import JobCoordinator
from baftd.checkpoint.model.history import BadSource, History
from baftd.checkpoint.model.ids import next_incarnation
from baftd.checkpoint.model.membership import NodeInfo
from baftd.checkpoint.model.records import Effects, checkpoint_record
from baftd.checkpoint.model.view import JobView
from baftd.coordination.calls import Answer, Call, Join, dispatch
from baftd.daemon.interim.codec import decode, encode
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.runtime.wire_convert import wire_token
from baftd.errors import BaftError, Unreachable
from baftd.wire.messages.nodes.interim import InterimCall, InterimInvitation, InterimReply

__all__ = ["REQUEST_TIMEOUT", "InterimHost", "seed_coordinator"]

REQUEST_TIMEOUT = 3.0
"""Seconds for another node to answer."""
TIMER_INTERVAL = 0.5
"""The period of the host's timers, in seconds."""
POLL_TIMEOUT = 0.5
MAX_POLL_TIMEOUT = 3.0
"""The range of the seconds after which a long poll is answered without events. A member waits for 5 s."""
MAX_IDLE_POLLS = 1000
"""The polls per second above which they are made to last longer."""
MAX_SILENCE = 2.0
"""Seconds without a request after which a member is invited again, if polls are short. It may have restarted."""
MAX_REPEATED_INVITATIONS = 4
"""The silent members that are invited in one timer interval. Each gets the addresses of all members."""
RETURN_DELAY = 2.0
"""Seconds for which all members must have reached Redis before they return to it."""


def seed_coordinator(
    job: str, policy: CommitPolicy, history: History, views: Collection[JobView], random_bits: int, selected_at: float
) -> JobCoordinator:
    """Create a coordinator that continues from the members' last `views`, under a store ID that is newer than theirs.

    `selected_at` is the time of the last durable write, from which the schedule continues.
    """
    newest = max(views, key=lambda view: (view.store, view.version))
    cadences = CadenceAgreement(policy.interval, fixed=policy.interval_fixed)
    cadences.begin_epoch(history.epoch)
    cadences.cadence = newest.cadence
    durable = max((view.durable for view in views if view.durable is not None), default=None)
    records = [*history.to_records(), cadences.record(), {"k": "durable", "checkpoint": checkpoint_record(durable)}]
    for checkpoint in newest.damaged_durable:  # A node's history lacks these, and the view does not say which rank.
        records.append(BadSource(checkpoint, 0, "durable", "", "one of its shards is damaged").to_record("bad_source"))
    # Skip the ID that Redis takes when it restarts, so that the host decides when the members return.
    store = next_incarnation(next_incarnation(newest.store, 0), random_bits)
    return JobCoordinator.replay(job, records, store=store, policy=policy, now=selected_at)


def poll_timeout(members: int, lease: float) -> float:
    """Return the seconds after which a long poll is answered without events."""
    return max(POLL_TIMEOUT, min(members / MAX_IDLE_POLLS, lease / 4, MAX_POLL_TIMEOUT))


@dataclass
class _Member:
    heard_at: float
    cursor: int = 0
    """The number of the last event that it has received."""
    has_redis: bool = False
    has_left: bool = False
    """It was notified of the end."""
    invited_at: float = float("-inf")


class InterimHost:
    """Serves the members of one attempt until all of them can use Redis again. Use only on the event loop."""

    def __init__(
        self,
        context: DaemonContext,
        machine: JobCoordinator,
        members: Collection[str],
        known_nodes: Callable[[], Sequence[NodeInfo]],
        may_return: Callable[[], bool],
    ) -> None:
        """Start the host's timers. `members` are the nodes that have the attempt's ranks, including this one."""
        assert machine.token is not None
        self.token, self.store = machine.token, machine.store
        self.ended = False
        self._context = context
        self._machine = machine
        self._known_nodes = known_nodes
        self._may_return = may_return
        self._members = {name: _Member(context.clock()) for name in sorted(members)}
        self._lost: set[str] = set()
        self._poll_timeout = poll_timeout(len(members), context.settings.node_lease)
        self._max_silence = MAX_SILENCE + self._poll_timeout - POLL_TIMEOUT
        self._own_address = self._addresses({context.node})
        self._events: deque[tuple[int, str, bytes]] = deque()
        """(number, recipient or "" for all, event) for the events that a live member has not received."""
        self._cursor = 0
        self._changed = asyncio.Event()
        self._log = context.log.bind(job=machine.job)
        context.tasks.start(self._run(), f"interim coordinator of {machine.job}")

    @property
    def members(self) -> Collection[str]:
        """Return the names of the members."""
        return self._members.keys()

    async def invite(self, node: str, *, again: bool = False) -> None:
        """Ask a member to use this coordinator, and end it if the member refuses.

        With `again`, include the other members' addresses, which a restarted daemon cannot look up.
        """
        context = self._context
        invitation = InterimInvitation(
            node=context.node,
            job=self._machine.job,
            token=wire_token(self.token),
            view=encode(self._machine.view),
            cursor=self._members[node].cursor,
            members=list(self._members),
            nodes=self._addresses(self._members) if again else self._own_address,
        )
        try:
            await context.ask(node, invitation, timeout=REQUEST_TIMEOUT)
        except Unreachable as error:  # repeated for as long as the member is silent
            self._log.debug("node_does_not_answer", node=node, why=str(error))
        except BaftError as error:
            self._log.info("interim_refused", node=node, why=str(error))
            self.end()

    async def answer(self, node: str, request: InterimCall) -> InterimReply:
        """Apply a member's calls, and reply with their answers and the events that the member lacks."""
        machine, member = self._machine, self._members[node]
        member.heard_at, member.has_redis = self._context.clock(), request.has_redis
        member.cursor = max(member.cursor, min(request.cursor, self._cursor))
        if node in self._lost:
            self._lost.remove(node)
            self._append(NodeNotJoined(node, ""), node)  # This reply carries it, so no poll has to end.
        answers: list[CoordinatorEvent] = []
        for call in () if self.ended else [decode(data, Call) for data in request.calls]:
            answers += self._announce(dispatch(machine, node, call, self._context.clock()))
            if isinstance(call, Join):  # It may have missed the request for a manifest.
                self._announce(machine.tick(self._context.clock()))
        if request.wait and not self.ended and not self._events_for(node, request.cursor):
            await self._wait_for_change(self._poll_timeout)
        if self.ended:
            member.has_left = True
            self._notify()
        return InterimReply(
            answers=[encode(answer) for answer in answers],
            events=self._events_for(node, request.cursor),
            cursor=self._cursor,
            lost=sorted(self._lost),
            ended=self.ended,
        )

    def end(self) -> None:
        """Stop deciding. Members can still fetch the remaining events."""
        self.ended = True
        self._notify()

    async def wait_for_members(self) -> None:
        """Wait briefly until the other members have received the last events, after `end`."""
        context = self._context
        for name, member in self._members.items():
            while name != context.node and not member.has_left and not self._is_silent(member, context.clock()):
                await self._wait_for_change(TIMER_INTERVAL)

    def _addresses(self, names: Container[str]) -> list[bytes]:
        return [encode(info) for info in self._known_nodes() if info.name in names]

    def _events_for(self, node: str, cursor: int) -> list[tuple[int, bytes]]:
        return [(number, event) for number, to, event in self._events if number > cursor and to in ("", node)]

    def _announce(self, effects: Effects[CoordinatorEvent]) -> list[CoordinatorEvent]:
        """Publish the events among `effects`, and return the answers to the caller."""
        answers: list[CoordinatorEvent] = []
        for event in effects.actions:
            if isinstance(event, Answer):
                answers.append(event)
            else:
                self._append(event, event.node if isinstance(event, WriteManifest) else "")
                self._notify()
        return answers

    def _append(self, event: CoordinatorEvent, recipient: str) -> None:
        self._cursor += 1
        self._events.append((self._cursor, recipient, encode(event)))

    def _notify(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    async def _wait_for_change(self, timeout: float) -> None:
        with contextlib.suppress(asyncio.TimeoutError):
            await asyncio.wait_for(self._changed.wait(), timeout)

    async def _run(self) -> None:
        machine, clock = self._machine, self._context.clock
        needed_at = clock()
        while not self.ended:
            now = clock()
            self._check_members(now)
            if machine.next_tick(now) == 0:
                self._announce(machine.tick(now))
            live = [member for name, member in self._members.items() if name not in self._lost]
            received = min((member.cursor for member in live), default=self._cursor)
            while self._events and self._events[0][0] <= received:
                self._events.popleft()
            if not all(member.has_redis for member in live):
                needed_at = now
            elif now - needed_at >= RETURN_DELAY and self._may_return():
                self.end()
            await asyncio.sleep(TIMER_INTERVAL)

    def _is_silent(self, member: _Member, now: float) -> bool:
        return now - member.heard_at >= self._max_silence

    def _check_members(self, now: float) -> None:
        """Invite silent members again, and withdraw the shards of those whose lease has expired."""
        context = self._context
        machine = self._machine
        members = self._members
        silent = [name for name, member in members.items() if self._is_silent(member, now)]
        due = [name for name in silent if now - members[name].invited_at >= MAX_SILENCE]
        for name in sorted(due, key=lambda name: members[name].invited_at)[:MAX_REPEATED_INVITATIONS]:
            members[name].invited_at = now
            context.tasks.start(self.invite(name, again=True), f"invitation of node {name}")

        lease = context.settings.node_lease
        expired = [name for name in silent if name not in self._lost and now - members[name].heard_at >= lease]
        if not expired:
            return
        self._lost.update(expired)
        instances = machine.nodes
        for name in expired:
            reason = f"no request for {now - members[name].heard_at:.0f} s"
            self._announce(machine.node_lost(name, instances.get(name, ""), reason))
        self._announce(machine.tick(now))  # Another node may have to write a manifest in their place.
