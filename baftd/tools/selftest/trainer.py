"""The framework-independent part of a trainer process: runs the rounds of a `Task` and writes a `TrainerReport`.

A round builds an empty model, restores the previous round's checkpoint into it and compares it with the reference. It
then trains, and ends with an update that no step boundary follows. Its last snapshot has therefore raced with an
update, and that is the one that the next round restores. The last round ends with SIGKILL during one more snapshot.

Several ranks run the same steps, and agree on every decision that changes which collectives follow.
"""

from __future__ import annotations

import io
import json
import os
import random
import signal
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Literal, NamedTuple, NoReturn, Protocol, runtime_checkable

import msgspec
import numpy as np

from baft_client.loop import LoopCheckpointer
from baft_client.session import Session
from baft_client.snapshot.skips import MUTATION_HINT
from baft_client.source import DeviceCounters
from baft_client.windows.tracker import NO_LIMIT
from baftd import telemetry
from baftd.errors import BaftError, Degraded
from baftd.scheduling.events import EventKind, unpack_events
from baftd.tools.selftest.protocol import (
    JOB,
    NOT_COMMITTED,
    Collectives,
    Measurements,
    Platform,
    RecorderState,
    Restore,
    Round,
    RoundKind,
    Task,
    TrainerReport,
    Trial,
)
from baftd.tools.selftest.reads import measure_reads
from baftd.tools.selftest.reference import COUNTER, Array, Reference
from baftd.wire.client import Connection
from baftd.wire.messages import CopyPlan, TraceReply, TraceRequest

__all__ = ["WARMUP_SNAPSHOTS", "WINDOWS_PER_STEP", "Backend", "Monitor", "RankBackend", "Workload", "compute_seconds",
           "main", "measure_device"]  # fmt: skip

WINDOWS_PER_STEP = 4
SLOW_COPY_RATE = 2e9
"""The forward pass lasts as long as a copy at this many bytes per second, so that any working link can hide in it."""
MIN_COMPUTE_SECONDS = 0.02
WARMUP_SNAPSHOTS = 6
"""Additional snapshots in a timed round on several ranks. They pin the slots, and give the daemon time to plan."""
_SEED = 1
_SLOT_TIMEOUT = 5.0
_KILL_TIMEOUT = 120.0
_POLL_SECONDS = 0.001

_GIB = 1 << 30
_COPIES = (EventKind.COPY_INSIDE, EventKind.COPY_OUTSIDE, EventKind.COPY_FENCE)


class Workload(NamedTuple):
    """Products of square matrices that keep the device busy in the forward pass. They do not affect the state."""

    size: int
    repeats: int
    """A multiple of `WINDOWS_PER_STEP`. If 0, the step has no forward and backward pass."""


class Backend(Protocol):
    """The framework-specific part of a trainer. Its constructor selects the device or raises `UsageError`."""

    platform: Platform

    def time_matmul(self, size: int) -> float:
        """Return the seconds that the device takes to multiply two square matrices."""

    def seed(self, seed: int) -> None:
        """Seed the framework's random number generators."""

    def draw(self) -> dict[str, Callable[[], object]]:
        """Draw from each of these generators, without waiting. Return functions that read the values, by name."""

    def train(self, monitor: Monitor, workload: Workload) -> None:
        """Build a model from `monitor.initial_state()`, attach it, resume, and train until `monitor` raises."""

    def read(self, name: str) -> Array:
        """Return the current value of one of the reference's tensors."""

    def is_busy(self) -> bool | None:
        """Return whether the device has unfinished work, without waiting, or None if that is unknown."""


@runtime_checkable
class _TrialBackend(Protocol):
    """A backend whose framework has the `launch_callback` setting."""

    def run_trial(self, task: Task, workload: Workload) -> Trial:
        """Time steps with and without a snapshot."""


@runtime_checkable
class RankBackend(Protocol):
    """A backend that is one of several ranks. Its constructor joins the process group."""

    def minimum(self, value: int) -> int:
        """Return the smallest of all ranks' values, without waiting for the device."""

    def receive(self) -> None:
        """Launch a receive from the last rank, for which the compute stream waits."""

    def update(self) -> None:
        """Launch the optimizer update."""

    def measure_collectives(self) -> Collectives | None:
        """Return the times of the collectives round, or None if it had no snapshot."""

    def check_recorder(self) -> RecorderState:
        """Return whether `baftd run` could read the flight recorder, now that collectives have run."""


def compute_seconds(nbytes: int) -> float:
    """Return how long a forward pass must last to hide the copy of `nbytes`."""
    return max(MIN_COMPUTE_SECONDS, nbytes / SLOW_COPY_RATE)


class _RoundEnded(Exception):
    """Leaves the training loop without finishing the job, so that its checkpoint stays in memory."""


class Monitor:
    """Checks and paces one round. The training loop calls `on_resume`, then `on_step_begin` and `on_update` per step.

    Between the restore and the last commit, it waits only for earlier snapshots and never for the compute stream: a
    synchronization would hide a missing stream wait.
    """

    def __init__(self, process: _Process, kind: RoundKind | None, *, fresh: bool, kill: bool) -> None:
        """Prepare a round, or only a restore if `kind` is None."""
        self.audit = int(kind == "audit")
        """The `audit` argument for `attach()`."""
        self.windows = kind == "windows"
        """Whether the loop must open `WINDOWS_PER_STEP` windows."""
        self.kind = kind
        self._process = process
        self._fresh = fresh
        self._kill = kill
        self._begun: list[int] = []
        """The steps whose snapshot was started on all ranks."""
        self._snapshots_seen = 0
        self._warmup = WARMUP_SNAPSHOTS if kind in ("collectives", "pipeline") else 0
        self._after_warmup = DeviceCounters()
        self._finished = False
        self._log = io.StringIO()
        self._lines_read = 0
        telemetry.configure(level="warning", format="json", stream=self._log)

    def initial_state(self) -> Iterator[tuple[str, Array]]:
        """Yield the tensors to build the model from. There are none if it will be restored."""
        return self._process.reference.tensors(0) if self._fresh else iter(())

    def on_resume(self, ckpt: LoopCheckpointer, session: Session) -> None:
        """Compare the restored state with the reference."""
        process = self._process
        self._ckpt, self._session = ckpt, session
        if self._fresh:
            process.replay_draws(0)
        else:
            restore = Restore(step=ckpt.steps, mismatches=process.compare_restored(ckpt.steps) if ckpt.steps else [])
            (process.report.rounds[-1] if process.report.rounds else process.report).restore = restore
            process.failed = bool(restore.mismatches) or not restore.step
        if process.any_failed() or self.kind is None:
            raise _RoundEnded
        self._round = Round(kind=self.kind, mode=process.task.mode)
        process.report.rounds.append(self._round)

    def on_step_begin(self) -> None:
        """Draw the step's random numbers, or kill the process if the round is over."""
        if self._finished and self.kind == "rescue":
            self._wait_for_last_rank()
        elif self._finished:
            os.kill(os.getpid(), signal.SIGKILL)
        self._process.draw()

    def on_update(self) -> None:
        """Pace the loop after it has launched an update and before the step boundary, and end the round."""
        if self._finished:  # the snapshot to be rescued got no slot
            self._session.settle(_SLOT_TIMEOUT)
            return
        ckpt, result, agree = self._ckpt, self._round, self._process.all
        steps = self._process.task.steps + self._warmup
        if self._warmup and len(self._begun) == self._warmup:  # the counters lag by up to three snapshots
            self._after_warmup = replace(ckpt.device_counters)
        began = self._has_begun_snapshot()
        if agree(began):
            self._begun.append(ckpt.steps)
        elif result.steps and not began:
            self._session.settle(_SLOT_TIMEOUT)  # the previous step got no slot in time, and is made up for
        if agree(len(self._begun) < steps and result.steps < 3 * steps and self._wait_for_commit(self._begun[:-1])):
            if (busy := self._process.backend.is_busy()) is not None:
                result.host_ahead = (result.host_ahead or 0) + busy
            if self.kind == "staging":  # the daemon would stage only after many steps
                _force_plan(self._session, rung="device", staged=self._session.settings.device_staging)
            elif self.kind == "pipeline":
                _keep_window_plan(self._session)
            result.steps += 1
            return
        self._finish()
        if self._process.any_failed() or not self._kill:
            raise _RoundEnded
        result.killed = self._finished = True
        self._process.write_report()
        if self.kind == "rescue":
            self._session.settle(_SLOT_TIMEOUT)
            _force_plan(self._session, rung="windows", windows=[0], further=NO_LIMIT)

    def _has_begun_snapshot(self) -> bool:
        """Return whether this rank has started a snapshot since the previous call."""
        seen, self._snapshots_seen = self._snapshots_seen, self._ckpt.counters.began
        return self._snapshots_seen > seen

    def _wait_for_last_rank(self) -> None:
        """Leave the newest snapshot behind a receive that never ends. Return only if some rank has no snapshot.

        The plan copies nothing in the first window, and everything in the second. The last rank seals its own shard,
        which no other rank could complete, and sends nothing.
        """
        process, ckpt, backend = self._process, self._ckpt, self._process.backend
        assert isinstance(backend, RankBackend)
        with ckpt.window():
            if not process.all(self._has_begun_snapshot()):
                return
            process.report.step = ckpt.steps
            if is_survivor := process.task.rank < process.task.ranks - 1:
                process.set_phase("receiving")
                backend.receive()
        if is_survivor:
            with ckpt.window():
                pass
            backend.update()
        else:
            ckpt.fence()
        process.wait_for_kill("launched")

    def _wait_for_commit(self, steps: list[int]) -> bool:
        """Wait until the last of `steps` is committed. Return False if a snapshot has failed or the wait timed out."""
        timeout = self._process.task.commit_timeout
        deadline = time.monotonic() + timeout
        while True:
            committed = not steps or self._ckpt.counters.committed_memory >= steps[-1]
            self._read_log()
            if committed or self._round.failures:
                return not self._round.failures
            if time.monotonic() > deadline:
                self._round.failures.append(f"step {steps[-1]} {NOT_COMMITTED} {timeout:g} s")
            time.sleep(_POLL_SECONDS)

    def _finish(self) -> None:
        process, result = self._process, self._round
        committed = self._wait_for_commit(self._begun)
        counters = self._ckpt.counters
        result.snapshots = min(counters.sealed, sum(step <= counters.committed_memory for step in self._begun))
        result.audits, result.last_committed = counters.audits, counters.committed_memory
        result.host_memory, result.gate = self._ckpt.device_counters.host_memory, self._session.gate
        if self.kind == "staging":
            result.staged_bytes = _staged_bytes(self._session)
        if not committed:
            process.failed = True
            return
        if mismatches := process.reference.compare(self._ckpt.steps + 1, process.backend.read):
            result.failures.append(f"the trained state itself differs from the reference: {mismatches[0]}")
            process.failed = True
        elif self.audit or self.kind == "rescue":
            return
        elif result.host_memory:
            result.measurements = measure_device(self._ckpt.device_counters, self._after_warmup)
        else:
            result.measurements = _measure_host(self._session.settings.socket, process.task.rank, self._warmup)
        if self.kind == "collectives" and isinstance(process.backend, RankBackend):
            result.collectives = process.backend.measure_collectives()
            result.recorder = process.backend.check_recorder()
        if result.gate == "none" and result.measurements is not None:
            # Training waited for the whole copy, including the part that ran before the barrier began.
            result.measurements.overlap = result.measurements.in_windows = 0.0
        if self.kind == "overlap" and process.task.fresh and not process.failed:
            self._time_reads()

    def _time_reads(self) -> None:
        """Time a read during a copy, if this device copies in the background."""
        process = self._process
        copier = self._session._layout.device_copier
        if copier is None or not copier.tensors or copier.memory.kind == "pageable":
            return

        def compute_and_read() -> None:
            process.backend.draw()  # a kernel, which would wait for the gaps if streams shared a hardware queue
            process.backend.read(COUNTER)

        try:
            process.report.reads = measure_reads(
                copier.tensors[0].streams, compute_and_read, process.task.nbytes, process.task.commit_timeout
            )
        except Degraded as error:
            self._round.warnings.append(f"reads during a copy were not timed: {error}")

    def _read_log(self) -> None:
        """Report dropped snapshots as failures, and the client's other warnings as warnings."""
        *lines, _ = self._log.getvalue().split("\n")
        unread, self._lines_read = lines[self._lines_read :], len(lines)
        for event in map(json.loads, unread):
            text = "; ".join(str(event[key]) for key in ("why", "reason", "text", "note", "hint") if event.get(key))
            if event["event"] == "skipped" and event.get("kind") != "no_slot":
                reason = str(event.get("why", text)).replace(MUTATION_HINT, "").strip().rstrip(".")
                self._round.failures.append(f"the snapshot of step {event.get('step')} was dropped: {reason}")
            elif event["event"] != "skipped":
                self._round.warnings.append(f"{event['event']}: {text}")


def measure_device(counters: DeviceCounters, before: DeviceCounters) -> Measurements | None:
    """Summarize the copies that device events have timed since `before`. Return None if there were none."""
    return _summarize_copies(
        counters.snapshots - before.snapshots,
        (
            counters.bytes_in_windows - before.bytes_in_windows,
            counters.bytes_overlapped - before.bytes_overlapped,
            counters.bytes_at_barrier - before.bytes_at_barrier,
        ),
        counters.copy_seconds - before.copy_seconds,
        counters.stall_seconds - before.stall_seconds,
        counters.enqueue_seconds - before.enqueue_seconds,
    )


def _measure_host(socket: Path, rank: int, warmup: int) -> Measurements | None:
    """Summarize the host copies that a rank has reported after its first `warmup`. Return None if there were none."""
    with Connection(socket) as connection:
        trace = connection.request(TraceRequest(job=JOB))
    assert isinstance(trace, TraceReply)
    # The first step boundary allocates the slots.
    steps = [step for step in trace.steps if step.copied and step.rank == rank][max(1, warmup) :]
    nbytes: Counter[EventKind] = Counter()
    nanoseconds: Counter[EventKind] = Counter()
    for step in steps:
        for event in unpack_events(step.events):
            nbytes[event.kind] += event.amount
            nanoseconds[event.kind] += event.end - event.begin
    inside, outside, at_barrier = (nbytes[kind] for kind in _COPIES)
    return _summarize_copies(
        len(steps),
        (inside, outside, at_barrier),
        sum(nanoseconds[kind] for kind in _COPIES) * 1e-9,
        (nanoseconds[EventKind.BOUNDARY] + nanoseconds[EventKind.FENCE]) * 1e-9,
    )


def _summarize_copies(
    snapshots: int,
    nbytes: tuple[int, int, int],
    copy_seconds: float,
    stall_seconds: float,
    enqueue_seconds: float | None = None,
) -> Measurements | None:
    in_windows, overlapped, _ = nbytes
    total = sum(nbytes)
    if not (snapshots and total and copy_seconds > 0):
        return None
    return Measurements(
        bytes_per_second=total / copy_seconds,
        overlap=(in_windows + overlapped) / total,
        in_windows=in_windows / total,
        stall_seconds=stall_seconds / snapshots,
        copy_seconds=copy_seconds / snapshots,
        enqueue_seconds_per_gib=None if enqueue_seconds is None else enqueue_seconds * _GIB / total,
    )


def _force_plan(session: Session, **fields: Any) -> None:
    """Override the daemon's copy plan until the layout is registered again."""
    state = session._state
    with state.changed:
        assert state.token is not None
        state._plan_generation = sys.maxsize
        state.plan = CopyPlan(token=state.token, rank=session.rank, generation=1, **fields)


def _keep_window_plan(session: Session) -> None:
    """Keep the daemon's first plan for the measured bubbles. It would go on to try copying during computation."""
    plan = session._state.plan
    if plan is not None and plan.rung == "windows" and plan.windows:
        _force_plan(session, rung=plan.rung, windows=plan.windows, further=plan.further)


def _staged_bytes(session: Session) -> int:
    """Return the size of the staging buffers, which the first snapshot that uses them allocates."""
    copier = session._layout.device_copier
    return sum(each.staging_bytes for each in copier.tensors) if copier is not None else 0


class _Process:
    """The state that the rounds of one process share."""

    def __init__(self, task: Task, report_path: Path) -> None:
        self.task = task
        self.reference = Reference(task.nbytes, task.rank)
        self.report = TrainerReport()
        self.failed = False
        self._report_path = report_path

    def run(self, create_backend: Callable[[Task, Reference], Backend]) -> None:
        task = self.task
        self.backend = create_backend(task, self.reference)
        self._peers = self.backend if isinstance(self.backend, RankBackend) else None
        self.report.platform = self.backend.platform
        self.write_report()
        if task.trial:
            assert isinstance(self.backend, _TrialBackend)
            self.report.workload = workload = Workload(*task.workload) if task.workload else self._calibrate()
            self.report.trial = self.backend.run_trial(task, workload)
            self.write_report()
            return
        idle = Workload(size=1, repeats=0)
        workload = self._calibrate() if task.rounds else idle
        kinds: list[RoundKind | None] = [*task.rounds] or [None]
        for index, kind in enumerate(kinds):
            fresh = task.fresh and index == 0
            self._seed(_SEED + 1)  # so that generators that are not restored differ
            monitor = Monitor(self, kind, fresh=fresh, kill=index == len(kinds) - 1)
            with suppress(_RoundEnded):
                self.backend.train(monitor, idle if kind in ("barrier", "staging", "rescue", None) else workload)
            self.write_report()
            if self.failed:
                break
        if self._peers:
            self.wait_for_kill("done")

    def all(self, condition: bool) -> bool:
        """Return whether `condition` holds on every rank."""
        return bool(self._peers.minimum(int(condition))) if self._peers else condition

    def any_failed(self) -> bool:
        """Set `failed` on all ranks if it is set on any, and return it."""
        self.failed = not self.all(not self.failed)
        return self.failed

    def set_phase(self, phase: Literal["receiving", "launched", "done"]) -> None:
        self.report.phase = phase
        self.write_report()

    def wait_for_kill(self, phase: Literal["launched", "done"]) -> NoReturn:
        self.set_phase(phase)
        time.sleep(_KILL_TIMEOUT + 4 * self.task.commit_timeout)
        os._exit(1)  # an orderly exit could wait for the stuck device

    def _calibrate(self) -> Workload:
        """Choose few enough products that launching them takes much less time than computing them."""
        target = compute_seconds(self.task.nbytes)
        for size in (256, 512, 1024, 2048, 4096, 8192):
            seconds = min(self.backend.time_matmul(size) for _ in range(3))
            if seconds >= target / 64:
                break
        per_window = min(64, max(1, round(target / seconds / WINDOWS_PER_STEP)))
        return Workload(size, per_window * WINDOWS_PER_STEP)

    def _seed(self, seed: int) -> None:
        random.seed(seed)
        np.random.seed(seed)
        self.backend.seed(seed)

    def draw(self) -> dict[str, Callable[[], object]]:
        python, numpy = random.random(), np.random.random()
        return {"Python": lambda: python, "NumPy": lambda: numpy, **self.backend.draw()}

    def compare_restored(self, step: int) -> list[str]:
        """Describe the tensors and generators that differ from those of an uninterrupted run at `step`."""
        mismatches = self.reference.compare(step, self.backend.read)
        actual = self.draw()
        self.replay_draws(step)
        expected = self.draw()
        self.replay_draws(step)
        return mismatches + [
            f"{name} random number generator: the next draw differs"
            for name in expected
            if actual[name]() != expected[name]()
        ]

    def replay_draws(self, steps: int) -> None:
        """Put the generators into their state after `steps` steps."""
        self._seed(_SEED)
        for _ in range(steps):
            self.draw()

    def write_report(self) -> None:
        partial = self._report_path.with_suffix(".partial")
        partial.write_bytes(msgspec.json.encode(self.report))
        partial.replace(self._report_path)


def main(create_backend: Callable[[Task, Reference], Backend]) -> NoReturn:
    """Run a trainer process. Its arguments are a `Task` as JSON and the path of the report."""
    process = _Process(msgspec.json.decode(sys.argv[1], type=Task), Path(sys.argv[2]))
    try:
        process.run(create_backend)
    except BaftError as error:
        process.report.error = (error.code, error.message, error.hint)
        process.write_report()
    sys.exit(0)
