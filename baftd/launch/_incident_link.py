"""Exchange evidence and incidents with this node's daemon, which shows them and knows when a job has diverged."""

from __future__ import annotations

import secrets
import time
from collections.abc import Mapping

from baftd.checkpoint.model._incident import BadState, Evidence, Request
from baftd.launch import jobs
from baftd.launch._membership import Membership
from baftd.launch._run_record import RunRecord
from baftd.settings import Settings
from baftd.wire.messages._incidents import IncidentSync, IncidentSyncReply

INTERVAL, OUTAGE_INTERVAL = 2.0, 10.0
"""Seconds between two exchanges, and after one that has failed."""


class IncidentLink:
    """Sends `IncidentSync` for the jobs that the command is training, or else for the one that it has trained last.

    Attributes:
        node: The name of this node.
        evidence: What other nodes get if they ask.
        bad_state: The daemon's finding about the current attempt.
        request: An operator's command that the daemon has passed on, until it is taken.
    """

    def __init__(self, settings: Settings, record: RunRecord) -> None:
        self.node = settings.node
        self.evidence: Evidence | None = None
        self.bad_state: BadState | None = None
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

    def sync(
        self, membership: Membership, *, ask_nodes: bool = False, has_exited: bool = False
    ) -> Mapping[str, Evidence]:
        """Tell the daemon the latest incident, update the attributes, and return the other nodes' evidence."""
        history, others, interval = membership.history, {}, INTERVAL
        incident, self.bad_state = membership.incident or next(reversed(history.incidents), None), None
        awaited = {history.interrupted: 0} if history.interrupted else {}  # `baftd restart` follows that name
        for job, epoch in (awaited | self._record.current_epochs()).items():
            request = IncidentSync(
                job, epoch, incident, history.counts, self.evidence, ask_nodes and epoch > 0, membership.own_account,
                self._instance, self._handled, has_exited, self._settings.unattended,
            )  # fmt: skip
            reply = jobs.try_request(self._settings, request, jobs.QUERY_TIMEOUT if ask_nodes else 1.0)
            if not isinstance(reply, IncidentSyncReply):
                interval = OUTAGE_INTERVAL
                break
            self.node, self.bad_state, others = reply.node, self.bad_state or reply.bad_state, reply.others
            self.request = reply.request or self.request
        self._due_at = time.monotonic() + interval
        return others
