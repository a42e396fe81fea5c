"""Recording of a job's events in its `JobActivity`."""

from __future__ import annotations

import time
import weakref
from collections.abc import Collection, Mapping
from math import inf
from typing import NamedTuple

from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.model.metadata import TierName
from baftd.checkpoint.node.machine import NodeStateMachine
from baftd.checkpoint.recovery.planner import is_skipped_as_diverged
from baftd.checkpoint.serialization.header import PREFIX_BYTES, read_saved_at
from baftd.daemon.job.compute_meter import ComputeMeter
from baftd.daemon.job.rank_watch import RankWatch
from baftd.daemon.runtime.activity import (
    MAX_EVENTS,
    SKIP_REASONS,
    TIERS,
    JobActivity,
    JobCounts,
    RankDeath,
    ResumeEvent,
    SavedCheckpoint,
)
from baftd.daemon.runtime.clients import Client, ClientState, ClientTable
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.runtime.goodput import GoodputLedger
from baftd.daemon.slots.files import SlotFiles
from baftd.errors import FormatError
from baftd.wire.messages import Ping, Timings
from baftd.wire.messages.job_reports import RankReport

__all__ = ["ActivityRecorder"]

TERMINATION_TIMEOUT = 300.0
"""Seconds after its SIGTERM save within which a rank's exit is attributed to the signal. A script's own handler can let
training continue.
"""


class _Termination(NamedTuple):
    step: int
    requested_at: float


class ActivityRecorder:
    """Records the events of one open job. Events of trainers from earlier attempts are ignored."""

    def __init__(
        self, context: DaemonContext, machine: NodeStateMachine, clients: ClientTable, files: SlotFiles
    ) -> None:
        self._context = context
        self._machine = machine
        self._clients = clients
        self._files = files
        self._failed_attempt = ""
        self._terminations: weakref.WeakKeyDictionary[Client, _Termination] = weakref.WeakKeyDictionary()
        self._watches: weakref.WeakKeyDictionary[Client, RankWatch] = weakref.WeakKeyDictionary()
        self.meters: weakref.WeakKeyDictionary[Client, ComputeMeter] = weakref.WeakKeyDictionary()
        self._opened_at = context.clock()
        self._shared_worked_at = 0.0

    @property
    def record(self) -> JobActivity:
        """Return the job's record."""
        return self._context.activity.get(self._machine.job, time.time())

    @property
    def outcome(self) -> str | None:
        """Return how the current attempt has ended on this node, if it has."""
        record = self.record
        return record.outcome if record.epoch == self._machine.history.epoch else None

    @property
    def _counts(self) -> JobCounts:
        return self._context.activity.counts(self.record)

    def _record_of(self, client: Client) -> JobActivity | None:
        """Return the record if the trainer belongs to the current attempt."""
        if client.token is None or client.token != self._machine.token:
            return None
        record = self.record
        record.enter_epoch(client.token.epoch)
        return record

    def _watch(self, client: Client) -> RankWatch:
        if client not in self._watches:
            self._watches[client] = RankWatch(self._context.clock())
        return self._watches[client]

    def rank_reports(self, unconnected: Mapping[int, int]) -> list[RankReport]:
        """Describe the live ranks that are resuming or training, and the `unconnected` ones, given as rank -> PID."""
        now, record, last_heard = self._context.clock(), self.record, self._context.server.last_heard
        has_stepped = record.state != "starting" and record.stepped_at is not None
        clients = [
            client
            for client in self._clients.of_job(self._machine.job)
            if client.alive and not client.has_ended
            if record.state == "starting" or (client.token is not None and client.token == self._machine.token)
        ]
        ranks = [
            (self._watch(one), one.rank, one.pid if one.pid_visible else 0, one.step, last_heard(one.peer))
            for one in clients
        ]
        ranks += [(RankWatch(self._opened_at), rank, pid, record.step, -inf) for rank, pid in unconnected.items()]
        return [
            watch.report(rank, pid, step, heard_at=heard_at, has_stepped=has_stepped, now=now)
            for watch, rank, pid, step, heard_at in ranks
        ]

    # ------------------------------------------------------------------ training

    def on_resume(self, step: int, tiers: Collection[TierName | None], seconds: float) -> None:
        """Record that the current attempt begins to train. Its ranks have loaded `step` from `tiers`."""
        record = self.record
        record.enter_epoch(self._machine.history.epoch)
        record.outcome, record.step, record.step_wait = None, step, 0.0
        record.stepped_at, record.failure, record.unsaved = None, None, ""
        record.terminated_ranks.clear()
        farthest = next((tier for tier in reversed(TIERS) if tier in tiers), None)
        event = ResumeEvent(time.time(), step, farthest or "none", seconds)
        if farthest is None:  # a removed job's name may be reused, and with it the IDs of its checkpoints
            if record.last_commit is not None:  # otherwise the last attempt failed before its first commit
                record.ledger = GoodputLedger()
            record.checkpoints, record.diverged, record.snapshots, record.last_commit = {}, {}, [], None
        record.resumes = [*record.resumes, event][-MAX_EVENTS:]
        self._counts.resumes[event.tier] += 1
        record.ledger.on_resume(self._machine.history.epoch, step, event.at, seconds)
        self.update_history()

    def update_history(self) -> None:
        """Record what the job's history says about its attempts and its divergence."""
        record, history = self.record, self._machine.history
        if history.epoch < record.newest_epoch:  # The name of a job that has lost its history was reused.
            record.untrained_epochs.clear()
        if history.epoch != record.newest_epoch:
            tokens = (epoch.token for epoch in history.epochs())
            record.untrained_epochs.update(token.epoch for token in tokens if token.is_manual or token.is_provisional)
            record.newest_epoch = history.epoch
        self._update_divergence(record)

    def _update_divergence(self, record: JobActivity) -> None:
        attempt = next((epoch for epoch in self._machine.history.lineage if not epoch.token.is_provisional), None)
        marks = attempt.divergences if attempt is not None else ()
        record.diverged_from = min((mark.start for mark in marks if mark.stop is None), default=None)
        ledger = record.ledger
        if attempt is None or attempt.token.epoch != ledger.epoch:
            return
        if record.diverged_from is not None:
            ledger.on_divergence(record.diverged_from, self._step_seconds(record))
        elif ledger.is_diverging:
            first_step = ledger.spoiled_from or 0
            is_still_marked = any(mark.covers(mark.start) and mark.start >= first_step for mark in marks)
            ledger.on_recovery(was_false_alarm=not is_still_marked)

    def _step_seconds(self, record: JobActivity) -> float:
        return self._counts.mean_step or record.step_seconds

    def on_step(self, client: Client, step: int) -> None:
        """Record that a rank has finished `step`."""
        record = self._record_of(client)
        if record is None or (record.stepped_at is None and step <= record.step):  # the step that it resumed from
            return
        record.longest_gap = max(record.longest_gap, self._watch(client).on_step(step, self._context.clock()))
        if step > record.step:
            record.step, record.step_wait, record.stepped_at = step, 0.0, time.time()
        self._account_step(record, step, time.time())

    def _account_step(self, record: JobActivity, step: int, finished_at: float) -> None:
        ledger = record.ledger
        if step <= ledger.step:
            return
        self._update_divergence(record)
        step_seconds = self._step_seconds(record) if ledger.has_resumed else 0.0
        if (cost := ledger.on_step(step, finished_at, step_seconds)) is not None:
            self._counts.record_restart(cost)

    def _account_last_steps(self, record: JobActivity, step: int) -> None:
        """Record the steps up to `step`, which a rank has not lived to report. They count with the usual duration."""
        ledger, now = record.ledger, time.time()
        if step <= record.step or ledger.epoch != record.epoch:
            return
        finished_at = min(now, (ledger.accounted_until or now) + (step - record.step) * self._step_seconds(record))
        record.step, record.stepped_at = step, finished_at
        if ledger.exit_step is None:  # Otherwise the attempt had already ended.
            self._account_step(record, step, finished_at)

    def on_timings(self, client: Client, message: Timings) -> None:
        """Record a rank's step time and stall."""
        self.on_step(client, message.step + message.stride)
        self.meters.setdefault(client, ComputeMeter()).add(message, self._context.clock())
        counts = self._counts
        counts.record_stall(message.held_ns * 1e-9)
        if not message.apart:
            counts.periods.append((message.period * 1e-9, message.stride))

    def on_heartbeat(self, client: Client, ping: Ping) -> None:
        """Record whether a rank is inside `paused()`, whether it works, and how long its data took to restore."""
        self._watch(client).on_heartbeat(ping, client.pid if client.pid_visible else 0, self._context.clock())
        if (record := self._record_of(client)) is None:
            return
        record.ledger.on_data_restore(ping.data_seconds)
        if ping.paused:
            record.paused_ranks.add(client.rank)
        else:
            record.paused_ranks.discard(client.rank)

    def on_shared_work(self, worked_at: float) -> None:
        """Record the latest `Evidence.worked_at` of all nodes, because a drain is judged by this node's ranks alone.

        Only a change counts, because the nodes' clocks may disagree.
        """
        if worked_at not in (0.0, self._shared_worked_at):
            for watch in self._watches.values():
                watch.on_work(self._context.clock())
        self._shared_worked_at = worked_at

    def on_skip(self, kind: str) -> None:
        """Count a skipped snapshot."""
        self._counts.skips[kind if kind in SKIP_REASONS else "other"] += 1

    # ------------------------------------------------------------------ checkpoints

    def on_persist(self, checkpoint: CheckpointId) -> None:
        """Remember the snapshot time of a checkpoint that is being persisted, whose slot is reused soon after."""
        if (saved_at := self._read_snapshot_time(checkpoint)) is not None:
            self.record.record_snapshot_time(checkpoint, saved_at)

    def on_commit(self, tier: TierName, checkpoint: CheckpointId) -> None:
        """Record a commit."""
        record = self.record
        self._counts.commits[tier] += 1
        # A restarted daemon or coordinator commits the newest step again, which is no progress.
        if tier == "memory" and record.last_commit != (checkpoint.epoch, checkpoint.step):
            record.commit_wait, record.last_commit = 0.0, (checkpoint.epoch, checkpoint.step)
            if checkpoint.epoch == self._machine.history.epoch:
                record.committed_at = time.time()
        if checkpoint.epoch == record.epoch and checkpoint.step > record.step:
            record.step, record.stepped_at = checkpoint.step, time.time()
            self._account_step(record, checkpoint.step, time.time())
        if is_skipped_as_diverged(self._machine.history, checkpoint):
            record.diverged[tier] = checkpoint.step
            self._update_divergence(record)  # A job that finishes with this commit is not looked at again.
            return
        record.diverged.pop(tier, None)
        saved_at = self.describe(checkpoint).saved_at
        if saved_at is None and checkpoint.epoch == record.epoch:  # its slot is gone, unreadable or has no time
            saved_at = time.time()
        record.checkpoints[tier] = SavedCheckpoint(checkpoint.epoch, checkpoint.step, saved_at)

    def on_commit_failure(self, tier: TierName) -> None:
        """Count a step that was aborted in a tier."""
        self._counts.commit_failures[tier] += 1

    def describe(self, checkpoint: CheckpointId) -> SavedCheckpoint:
        """Return a checkpoint with its snapshot time, from the record or from a slot."""
        saved_at = self.record.snapshot_time(checkpoint) or self._read_snapshot_time(checkpoint)
        return SavedCheckpoint(checkpoint.epoch, checkpoint.step, saved_at)

    def _read_snapshot_time(self, checkpoint: CheckpointId) -> float | None:
        for rank in self._machine.tables:
            slot = self._machine.find_slot(rank, checkpoint)
            if slot is not None and slot.shard is not None:
                try:
                    file = self._files.get(rank, slot.index)
                    return read_saved_at(file.pread(0, min(PREFIX_BYTES, slot.shard.image_length)))
                except (FormatError, OSError):  # whoever needs the slot's data reports the damage
                    continue
        return None

    # ------------------------------------------------------------------ the end of an attempt

    def on_termination_request(self, client: Client, step: int) -> None:
        """Record that a rank has received SIGTERM and waits until `step` is safe."""
        self._terminations[client] = _Termination(step, self._context.clock())

    def was_terminated(self, client: Client, *, rank_lost: bool) -> bool:
        """Return True if a rank that exits now does so because of SIGTERM, with nothing left to save.

        Args:
            client: The rank.
            rank_lost: Whether another rank of its attempt is gone, so that no further step can be committed.
        """
        termination, view = self._terminations.get(client), self._machine.last_view
        if termination is None or view is None:
            return False
        if self._context.clock() - termination.requested_at > client.exit_wait + TERMINATION_TIMEOUT:
            return False
        saved = view.committed or view.restored
        return rank_lost or termination.step <= (saved.step if saved is not None else 0)

    @property
    def _is_ending_as_planned(self) -> bool:
        """Return whether `baftd run` is ending the attempt on purpose. Ranks then fail when their peers have exited."""
        if (roster := self._context.roster(self._machine.job)) is not None:
            return roster.request is not None or (roster.is_planned and roster.phase != "running")
        return self._context.incidents.pending(self._machine.job) is not None

    def on_exit(self, client: Client, step: int, *, orderly: bool, node_lost: bool, error: str = "") -> None:
        """Record that a rank has exited without finishing.

        Args:
            client: The rank.
            step: The last step that it has finished.
            orderly: Whether it exited on request, as opposed to crashing or failing.
            node_lost: Whether the attempt has lost another node, which cannot report its own failure.
            error: The reason that it gave, which is usually an exception.
        """
        is_planned = self._is_ending_as_planned
        was_killed_by_run = client.is_ended_by_run and client.state is ClientState.DEAD
        if was_terminated := orderly or is_planned or was_killed_by_run:
            self.record.terminated_ranks.add(client.rank)
        elif client.state is ClientState.DEAD:
            self.record.terminated_ranks.discard(client.rank)
        if client.token is None:
            running = (ClientState.TRAINING, ClientState.FINISHED) if self.outcome is None else (ClientState.TRAINING,)
            if any(one.alive and one.state in running for one in self._clients.of_job(client.job)):
                return  # a second start of a running job, which was refused
            if orderly and not client.resume.requested_at:
                return  # it only attached
            record = self.record
            record.enter_epoch(self._machine.history.epoch)
        elif (current := self._record_of(client)) is not None:
            record = current
            self._account_last_steps(record, step)
        else:
            return
        record.paused_ranks.discard(client.rank)
        if not was_terminated:
            self._counts.rank_deaths += client.state is ClientState.DEAD
            death = RankDeath(time.time(), client.rank, step or record.step, error)
            if record.failure is None or self._failed_attempt not in ("", client.attempt_id):
                record.failure = death
            record.deaths = [*record.deaths, death][-MAX_EVENTS:]
        if node_lost or not (orderly or is_planned):
            self._fail(client.attempt_id)
        else:
            record.outcome = record.outcome or "stopped"
        if client.token is not None:
            record.ledger.on_exit(time.time(), failed=record.outcome == "failed", step=step or None)

    def on_hang(self, epoch: int, idle_seconds: float = 0.0) -> None:
        """Record that the ranks of `epoch` were terminated because they hung, however orderly their exit was."""
        token, record = self._machine.token, self.record
        if token is not None and epoch == token.epoch == record.epoch and record.outcome != "finished":
            self._fail(token.incarnation)
            record.ledger.on_hang(time.time() - idle_seconds)

    def _fail(self, attempt_id: str) -> None:
        self.record.outcome, self.record.ledger.has_stopped = "failed", False
        if attempt_id != self._failed_attempt:
            self._failed_attempt = attempt_id
            self._counts.failures += 1

    def on_finish(self) -> None:
        """Record that all ranks have finished."""
        record = self.record
        if record.epoch == self._machine.history.epoch:
            record.outcome = "finished"
            record.ledger.on_finish()
