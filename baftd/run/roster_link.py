"""Exchange this node's report for the job's roster, several times a second, whatever the main thread is waiting for."""

from __future__ import annotations

import threading
import time
from collections import deque
from typing import Any

from msgspec.structs import replace

from baftd.errors import BaftError
from baftd.run.membership import Notify
from baftd.run.signals import SignalInbox
from baftd.settings import Settings
from baftd.supervision.accounting import MAX_ENTRIES
from baftd.supervision.model.roster import Roster, RunReport
from baftd.supervision.model.roster_patch import apply_patch
from baftd.wire.client import Connection
from baftd.wire.messages.roster import RosterSync, RosterSyncReply

BUSY_INTERVAL, QUIET_INTERVAL, MAX_INTERVAL = 0.1, 0.5, 1.0
"""Seconds between reports while an attempt ends or forms, while it runs, and in the largest jobs."""
MAX_REPORTS_PER_SECOND = 2000
"""Of all nodes together, which bounds the load on Redis."""
REQUEST_TIMEOUT = 5.0


class RosterLink:
    """Keeps a copy of the roster, from which Redis recovers if it loses its data, and runs its notifications.

    Attributes:
        roster: The newest known roster.
        report: What this node reports.
        node: The name of this node.
        host: The address of its daemon.
        error: Why the last exchange failed, or None.
        synced_at: When one last succeeded.
        worked_at: See `RosterSyncReply`.
    """

    def __init__(
        self, settings: Settings, job: str, report: RunReport, signals: SignalInbox, notify: Notify | None
    ) -> None:
        self.roster: Roster | None = None
        self.report = report
        self.node = self.host = ""
        self.error: BaftError | None = None
        self.synced_at = time.monotonic()
        self.worked_at = 0.0
        self._settings, self._job, self._signals, self._notify = settings, job, signals, notify
        self._notified: tuple[int, ...] = ()
        self._run = 0
        self._offsets: deque[float] = deque(maxlen=20)
        self._offset = 0.0
        self._wants_copy = self._is_closed = False
        self._wake = threading.Event()
        self._thread = threading.Thread(target=self._serve, name="baftd-roster", daemon=True)
        self._thread.start()

    def update(self, **fields: Any) -> None:
        """Change the report, and send it at once."""
        self.report = replace(self.report, **fields)
        self._wake.set()

    def server_time(self, monotonic: float) -> float:
        """Convert a local time to the clock of Redis. The error is the latency of the fastest recent reply."""
        return monotonic + self._offset

    @property
    def result(self) -> tuple[int, str] | None:
        """The exit status and the reason, once the run that has admitted this node is over."""
        return self.roster.result[1:] if self.roster and 0 < self._run <= self.roster.result[0] else None

    def close(self) -> None:
        """Send the report for the last time."""
        self._is_closed = True
        self._wake.set()
        self._thread.join(REQUEST_TIMEOUT)

    def _serve(self) -> None:
        is_last = False
        while not is_last:
            with Connection(self._settings.socket, connect_timeout=1.0) as connection:
                while not is_last:
                    self._wake.clear()
                    is_last = self._is_closed
                    self._exchange(connection)
                    self._wake.wait(0.0 if is_last else self._interval())
                    if self.error is not None:
                        break

    def _interval(self) -> float:
        roster = self.roster
        is_quiet = self.error is not None or (roster and roster.phase == "running" and not roster.successors)
        spacing = min(self.report.nnodes[1] / MAX_REPORTS_PER_SECOND, MAX_INTERVAL)
        return max(QUIET_INTERVAL if is_quiet else BUSY_INTERVAL, spacing)

    def _exchange(self, connection: Connection) -> None:
        known, report = self.roster, replace(self.report, run=self._run, notified=self._notify and self._notified)
        if (end := self._signals.describe_exit()) is not None:
            report = replace(report, is_leaving=True, exit=report.exit or end)
        copy = known if self._wants_copy else None
        request = RosterSync(self._job, report, known.revision if known else None, copy)
        try:
            reply = connection.request(request, REQUEST_TIMEOUT)
        except BaftError as error:
            self.error = error
            self._offsets.clear()  # the next server may have another clock
            return
        assert isinstance(reply, RosterSyncReply)
        self.node, self.host, self.error, self.synced_at = reply.node, reply.host, None, time.monotonic()
        self.worked_at = reply.worked_at
        self._offsets.append(reply.now - self.synced_at)
        self._offset, self._wants_copy = max(self._offsets), reply.wants_copy
        roster = apply_patch(known, reply.patch) if known is not None and reply.patch else reply.roster
        if roster is not None:
            if known is not None and known.created_at != roster.created_at:
                self._run, self._notified = 0, ()
            for entry in roster.account.entries:
                is_ours = roster.notifiers.get(entry.number) == report.instance
                if is_ours and self._notify is not None and entry.number not in self._notified:
                    self._notified = (*self._notified[-MAX_ENTRIES:], entry.number)
                    self._notify(self._job, self.node, entry)
                    self._wake.set()
            self.roster = roster
            if roster.nodes.get(self.node) == report.instance:
                self._run = roster.run
