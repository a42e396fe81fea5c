"""Snapshots whose device copies are in flight. A background thread seals each once its bytes have arrived."""

from __future__ import annotations

import contextlib
import threading
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal

from baft_client.connection.outbox import Outbox
from baft_client.device.copy import StreamCopy
from baft_client.device.streams import poll_until
from baft_client.snapshot.records import Sealed, Snapshot, Torn
from baft_client.snapshot.shard_writer import ShardWriter
from baftd.errors import Degraded, Fenced

__all__ = ["PendingSnapshots", "Result"]

MIN_POLL_INTERVAL, MAX_POLL_INTERVAL = 0.0005, 0.004
"""Seconds between event queries. Each takes the GIL from the training thread for a moment."""
JOIN_TIMEOUT = 5.0

Result = Sealed | Torn | Exception


@dataclass(eq=False)
class _Pending:
    snapshot: Snapshot
    writer: ShardWriter
    copy: StreamCopy
    phase: Literal["open", "checked", "dropped"] = "open"
    """"open" until the staging barrier, then "checked" if the mutation checks on the host passed."""
    awaits_boundary: bool = True
    suspect: bool = False
    """Whether it started before an automatic audit found that the script writes to the state during copies."""


class PendingSnapshots:
    """The snapshots of one rank that a device may still write to, oldest first."""

    def __init__(self, outbox: Outbox, report: Callable[[Snapshot, Result], None], fenced: Callable[[], str]) -> None:
        """Initialize the queue.

        Args:
            outbox: Is held for each step until its slot is no longer written to.
            report: Called with the result of each snapshot that is not discarded. Runs in any thread.
            fenced: Returns why this process must not write, or an empty string.
        """
        self._outbox = outbox
        self._report = report
        self._fenced = fenced
        self._items: deque[_Pending] = deque()
        self._stuck: list[_Pending] = []
        """Sealed snapshots that still have a copy of the same bytes queued."""
        self._lock = threading.RLock()
        """Held while snapshots are completed. The training thread does not take it in an ordinary step."""
        self._wake = threading.Event()
        self._thread: threading.Thread | None = None
        self.stopped = False

    def __len__(self) -> int:
        return len(self._items)

    @property
    def has_audit(self) -> bool:
        """Whether an automatic audit has no result yet."""
        return bool(self._items) and any(one.snapshot.deferred and one.phase != "dropped" for one in tuple(self._items))

    def add(self, snapshot: Snapshot, writer: ShardWriter) -> None:
        """Track a snapshot whose device copy has been started."""
        assert snapshot.device is not None
        self._outbox.hold(snapshot.step)
        self._items.append(_Pending(snapshot, writer, snapshot.device))
        if self._thread is None:
            thread = threading.Thread(target=self._run, name="baft-seal", daemon=True)
            with contextlib.suppress(RuntimeError):  # the interpreter is exiting; `wait` and `rescue` poll themselves
                thread.start()
                self._thread = thread
        self._wake.set()

    def _find(self, snapshot: Snapshot) -> _Pending | None:
        return next((item for item in tuple(self._items) if item.snapshot is snapshot), None)

    def release(self, snapshot: Snapshot) -> None:
        """Let an open snapshot be sealed as soon as it has arrived."""
        if (item := self._find(snapshot)) is not None:
            item.phase = "checked"
            self._wake.set()

    def discard(self, snapshot: Snapshot) -> None:
        """Abandon an open snapshot. The caller reports the skip, which is sent once the slot is no longer written."""
        if (item := self._find(snapshot)) is not None:
            self._drop(item)

    def _drop(self, item: _Pending) -> None:
        with item.snapshot.header_lock:
            item.awaits_boundary = False
            if not self._fenced():
                item.writer.invalidate(item.snapshot)
        try:
            item.copy.abandon()
        finally:
            item.phase = "dropped"
            self._wake.set()

    def _fail(self, item: _Pending, failure: Torn | Exception) -> None:
        self._report(item.snapshot, failure)  # first, because `wait` returns as soon as the snapshot is dropped
        self._drop(item)

    # ------------------------------------------------------------ completion

    def _run(self) -> None:
        interval = MIN_POLL_INTERVAL
        while not self.stopped:
            self._wake.clear()
            self.poll()
            waiting = any(item.phase != "open" or item.awaits_boundary for item in tuple(self._items))
            woken = self._wake.wait(interval if waiting else None)
            interval = MIN_POLL_INTERVAL if woken else min(MAX_POLL_INTERVAL, 2 * interval)

    def poll(self) -> None:
        """Complete whatever the device has finished, without waiting for it."""
        with self._lock:
            for item in tuple(self._items):
                phase = item.phase
                try:
                    self._advance(item, phase)
                except Exception as error:  # noqa: BLE001 - reported as a skipped snapshot
                    item.awaits_boundary = False  # an open snapshot meets a lasting error again at its barrier
                    if phase == "checked":
                        self._fail(item, error)
            self._stuck = [item for item in self._stuck if not item.copy.is_idle()]

    def _advance(self, item: _Pending, phase: str) -> None:
        if phase != "dropped" and (reason := self._fenced()):
            raise Fenced(reason)
        # A host that runs ahead has not computed its step yet, so the slot must not be salvaged before this point.
        if item.awaits_boundary and item.copy.poll_boundary():
            with item.snapshot.header_lock:
                if item.awaits_boundary:
                    item.awaits_boundary = False
                    item.writer.mark_arrived(item.snapshot)
        if item is self._items[0]:
            if phase == "checked" and item.copy.poll():
                self._seal(item)
            elif phase == "dropped" and item.copy.is_idle():
                self._remove(item)

    def _seal(self, item: _Pending) -> None:
        if item.suspect:
            detail = "the audit of an earlier step found a write during its copy"
            self._fail(item, Torn("audit", "", detail, intact=True))
            return
        result = item.writer.seal_arrived(item.snapshot)
        if isinstance(result, Torn):
            self._report(item.snapshot, result)  # from here on, new snapshots follow the audit's result
            for later in tuple(self._items):
                later.suspect |= item.snapshot.deferred and result.check == "audit"
            self._drop(item)
            return
        busy = not item.copy.is_idle()
        if busy:
            self._stuck.append(item)
        self._report(item.snapshot, Sealed(result.digests, busy))
        self._remove(item)

    def _remove(self, item: _Pending) -> None:
        self._outbox.release(item.snapshot.step)
        self._items.popleft()

    def _poll_unless_busy(self) -> None:
        if self._lock.acquire(blocking=False):
            try:
                self.poll()
            finally:
                self._lock.release()

    def wait(self, timeout: float, unless: Callable[[], bool] = lambda: False) -> bool:
        """Wait until every released snapshot is sealed or dropped, or `unless` holds. Return False on a timeout."""

        def is_settled() -> bool:
            self._poll_unless_busy()
            return unless() or all(item.phase != "checked" for item in tuple(self._items))

        return not self._items or poll_until(is_settled, timeout)

    def wait_idle(self, timeout: float) -> bool:
        """Wait until the device no longer writes to any slot. Return False after `timeout` seconds."""

        def is_idle() -> bool:
            self._poll_unless_busy()
            return not (self._items or self._stuck)

        return poll_until(is_idle, timeout)

    def rescue(self, timeout: float, unfenced: Snapshot | None = None) -> None:
        """Seal what can be sealed within `timeout` seconds, even if the compute stream is stuck behind a dead peer.

        Args:
            timeout: Maximum wait.
            unfenced: The open snapshot, if its checks have passed and the state cannot change during this call. It is
                sealed or dropped.
        """
        until = time.monotonic() + timeout
        locked = self._lock.acquire(timeout=timeout)
        try:
            for item in tuple(self._items) if locked else ():
                if item.phase == "checked" or item.snapshot is unfenced:
                    self._rescue(item, max(0.0, until - time.monotonic()))
                elif item.phase == "dropped" and poll_until(item.copy.is_idle, (until - time.monotonic()) / 8):
                    self._remove(item)
                # Later steps wait behind this one. If the device was stuck, they may also follow an aborted collective.
                if item in self._items or item in self._stuck:
                    break
            for item in tuple(self._items):
                if (item.phase == "open" and item.snapshot is unfenced) or (item.phase == "checked" and self._stuck):
                    self._fail(item, Degraded("the device did not finish this step in time."))
        finally:
            if locked:
                self._lock.release()

    def _rescue(self, item: _Pending, timeout: float) -> None:
        try:
            if self._fenced() or item.copy.rescue(timeout):
                self._advance(item, "checked")
        except Exception as error:  # noqa: BLE001 - reported as a skipped snapshot
            self._fail(item, error)

    def stop(self) -> None:
        """Stop the background thread."""
        self.stopped = True
        self._wake.set()
        if self._thread is not None and self._thread is not threading.current_thread():
            self._thread.join(JOIN_TIMEOUT)
