"""Exchange evidence and incidents with this node's daemon, which shows them and knows when a job has diverged."""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable
from functools import partial

from baftd.run import jobs
from baftd.run.membership import Membership
from baftd.run.run_record import RunRecord
from baftd.settings import Settings
from baftd.supervision.inquiry import answer_inquiry, make_inquiry
from baftd.supervision.model.incident import BadState, Cutoff, Evidence, Finding, Inquiry, Request
from baftd.wire.messages import Message, Reply
from baftd.wire.messages.incidents import IncidentSync, IncidentSyncReply

INTERVAL, OUTAGE_INTERVAL = 2.0, 10.0
"""Seconds between two exchanges, and after one that has failed."""

_Send = Callable[[Message], Reply | None]


class IncidentLink:
    """Sends `IncidentSync` for the jobs that the command is training, or else for those that it has trained last.

    Attributes:
        node: The name of this node.
        evidence: What other nodes get if they ask.
        bad_state: The daemon's finding about the current attempt.
        cutoff: Its last finding that nodes are unreachable, which may be about an earlier attempt.
        request: An operator's command that the daemon has passed on, until it is taken.
    """

    def __init__(self, settings: Settings, record: RunRecord) -> None:
        self.node = settings.node
        self.evidence: Evidence | None = None
        self.bad_state: BadState | None = None
        self.cutoff: Cutoff | None = None
        self._settings, self._record = settings, record
        self.request: Request | None = None
        self._handled: Request | None = None
        self._instance, self._due_at = secrets.token_hex(8), 0.0

    def take_request(self) -> Request | None:
        """Return `request`, which counts as carried out from now on."""
        request, self.request = self.request, None
        if request is not None and request.kind != "rollback":
            self._handled = request
        return request

    def poll(self, membership: Membership) -> None:
        """Call `sync` if that is due."""
        if time.monotonic() >= self._due_at:
            self.sync(membership)

    def sync(self, membership: Membership, *, has_exited: bool = False) -> None:
        """Tell the daemon the latest incident, and update the attributes."""
        self._exchange(membership, None, partial(jobs.try_request, self._settings, timeout=1.0), has_exited=has_exited)

    def await_final_state(self, membership: Membership, is_canceled: Callable[[], bool]) -> None:
        """Like `sync` after the command's exit, but wait for a stalled daemon, because no exchange will follow."""
        send = partial(jobs.request_despite_stall, self._settings, is_canceled=is_canceled)
        self._exchange(membership, None, send, has_exited=True)

    def inquire(self, membership: Membership, evidence: Evidence, *, has_ended: bool) -> Finding:
        """Return what this evidence shows together with that of the other nodes that answer, if it takes theirs."""
        self.evidence = evidence
        inquiry = make_inquiry(membership.history, has_ended=has_ended)
        is_enough = evidence.lost or len(evidence.ranks) >= evidence.world
        timeout = jobs.timeout_for_all_nodes(jobs.PATIENT_TIMEOUT if has_ended else jobs.QUERY_TIMEOUT, evidence.world)
        send = partial(jobs.try_request, self._settings, timeout=timeout)
        reply = None if is_enough else self._exchange(membership, inquiry, send)
        if reply is not None and reply.finding is not None:
            return reply.finding
        return answer_inquiry(inquiry, {self.node: evidence})

    def _exchange(
        self, membership: Membership, inquiry: Inquiry | None, send: _Send, *, has_exited: bool = False
    ) -> IncidentSyncReply | None:
        """Return the last reply."""
        history = membership.history
        last = None
        interval = INTERVAL
        incident = membership.incident or next(reversed(history.incidents), None)
        earlier_finding = self.bad_state
        self.bad_state = None
        awaited = {history.interrupted: 0} if history.interrupted else {}  # `baftd restart` follows that name
        for job, epoch in (awaited | self._record.current_epochs()).items():
            request = IncidentSync(
                job, epoch, incident, history.counts, self.evidence, membership.own_account, self._instance,
                self._handled, has_exited, self._settings.unattended, inquiry if epoch else None,
            )  # fmt: skip
            reply = send(request)
            if not isinstance(reply, IncidentSyncReply):
                interval = OUTAGE_INTERVAL
                self.bad_state = self.bad_state or earlier_finding  # The daemon may never answer again.
                break
            last = reply
            self.node = reply.node
            self.bad_state = self.bad_state or reply.bad_state
            self.cutoff = reply.cutoff or self.cutoff
            self.request = reply.request or self.request
        self._due_at = time.monotonic() + interval
        return last
