"""The framework-independent part of a trainer process: runs the rounds of a `Task` and writes a `TrainerReport`.

A round builds an empty model, restores the previous round's checkpoint into it and compares it with the reference. It
then trains, and ends with an update that no step boundary follows. Its last snapshot has therefore raced with an
update, and that is the one that the next round restores. The last round ends with SIGKILL during one more snapshot.
"""

from __future__ import annotations

import io
import json
import os
import random
import signal
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple, NoReturn, Protocol, runtime_checkable

import msgspec
import numpy as np

from baft_client.device.copier import StreamLayoutCopier
from baft_client.loop import LoopCheckpointer
from baft_client.session import Session
from baft_client.snapshot.skips import MUTATION_HINT
from baftd import telemetry
from baftd.errors import BaftError
from baftd.selftest.measure import measure_device, measure_host
from baftd.selftest.protocol import Platform, Restore, Round, RoundKind, Task, TrainerReport, Trial
from baftd.selftest.reference import Array, Reference
from baftd.wire.messages import CopyPlan

__all__ = ["WINDOWS_PER_STEP", "Backend", "Monitor", "Workload", "main"]

WINDOWS_PER_STEP = 4
SLOW_COPY_RATE = 2e9
"""The forward pass lasts as long as a copy at this many bytes per second, so that any working link can hide in it."""
MIN_COMPUTE_SECONDS = 0.02
_SEED = 1
_SLOT_TIMEOUT = 5.0
_POLL_SECONDS = 0.001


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
        self._process = process
        self._kind = kind
        self._fresh = fresh
        self._kill = kill
        self._begun: list[int] = []
        """The steps whose snapshot was started."""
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
        if self._kind is None or process.failed:
            raise _RoundEnded
        self._round = Round(kind=self._kind, mode=process.task.mode)
        process.report.rounds.append(self._round)

    def on_step_begin(self) -> None:
        """Draw the step's random numbers, or kill the process if the round is over."""
        if self._finished:
            os.kill(os.getpid(), signal.SIGKILL)
        self._process.draw()

    def on_update(self) -> None:
        """Pace the loop after it has launched an update and before the step boundary, and end the round."""
        ckpt, result, steps = self._ckpt, self._round, self._process.task.steps
        if ckpt.counters.began > len(self._begun):
            self._begun.append(ckpt.steps)
        elif result.steps:
            self._session.settle(_SLOT_TIMEOUT)  # the previous step got no slot in time, and is made up for
        if len(self._begun) < steps and result.steps < 3 * steps and self._wait_for_commit(self._begun[:-1]):
            if (busy := self._process.backend.is_busy()) is not None:
                result.host_ahead = (result.host_ahead or 0) + busy
            if self._kind == "staging":
                _force_staging(self._session)
            result.steps += 1
            return
        self._finish()
        if self._process.failed or not self._kill:
            raise _RoundEnded
        result.killed = self._finished = True
        self._process.write_report()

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
                self._round.failures.append(f"step {steps[-1]} was not committed within {timeout:g} s")
            time.sleep(_POLL_SECONDS)

    def _finish(self) -> None:
        process, result = self._process, self._round
        committed = self._wait_for_commit(self._begun)
        counters = self._ckpt.counters
        result.snapshots = min(counters.sealed, sum(step <= counters.committed_memory for step in self._begun))
        result.audits, result.last_committed = counters.audits, counters.committed_memory
        result.host_memory, result.gate = self._ckpt.device_counters.host_memory, self._session.gate
        if self._kind == "staging":
            result.staged_bytes = _staged_bytes(self._session)
        if not committed:
            process.failed = True
            return
        if mismatches := process.reference.compare(self._ckpt.steps + 1, process.backend.read):
            result.failures.append(f"the trained state itself differs from the reference: {mismatches[0]}")
            process.failed = True
        elif self.audit:
            return
        elif result.host_memory:
            result.measurements = measure_device(self._ckpt.device_counters)
        else:
            result.measurements = measure_host(self._session.settings.socket)
        if result.gate == "none" and result.measurements is not None:
            # Training waited for the whole copy, including the part that ran before the barrier began.
            result.measurements.overlap = result.measurements.in_windows = 0.0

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


def _force_staging(session: Session) -> None:
    """Override the daemon's copy plan until the layout is registered again. It would stage only after many steps."""
    state = session._state
    with state.changed:
        assert state.token is not None
        state._plan_generation = sys.maxsize
        staged = session.settings.device_staging
        state.plan = CopyPlan(token=state.token, rank=session.rank, generation=1, rung="device", staged=staged)


def _staged_bytes(session: Session) -> int:
    """Return the size of the staging buffers, which the first snapshot that uses them allocates."""
    copier = session._layout.device_copier
    return sum(each.staging_bytes for each in copier.tensors) if isinstance(copier, StreamLayoutCopier) else 0


class _Process:
    """The state that the rounds of one process share."""

    def __init__(self, task: Task, report_path: Path) -> None:
        self.task = task
        self.reference = Reference(task.nbytes)
        self.report = TrainerReport()
        self.failed = False
        self._report_path = report_path

    def run(self, create_backend: Callable[[Task, Reference], Backend]) -> None:
        task = self.task
        self.backend = create_backend(task, self.reference)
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
                self.backend.train(monitor, idle if kind in ("barrier", "staging", None) else workload)
            self.write_report()
            if self.failed:
                return

    def _calibrate(self) -> Workload:
        """Choose few enough products that launching them takes much less time than computing them."""
        target = max(MIN_COMPUTE_SECONDS, self.task.nbytes / SLOW_COPY_RATE)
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
