"""Run the rounds of `baftd selftest --ranks`: train on all ranks, kill one of them, and restore in new processes.

This process sends the kill and asks the daemon for the result, because the survivors may be unable to report anything:
their hosts can block in a launch, and a communication library's watchdog can abort them.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass, field

import msgspec

from baftd.errors import BaftError
from baftd.run.private_daemon import has_exited, kill
from baftd.settings import Settings
from baftd.tools.selftest.protocol import JOB, Rescue, Round, Task, TrainerReport, read_report
from baftd.tools.selftest.runner import RunOptions
from baftd.tools.selftest.sandbox import Sandbox, open_sandbox
from baftd.wire.client import Connection
from baftd.wire.messages import StatusReply, StatusRequest

__all__ = ["Rank", "RanksResult", "run_ranks"]

_RESCUE_TIMEOUT = Settings().exit_wait + 5
_LAUNCH_TIMEOUT = 10.0
"""Seconds that a survivor gets to launch the rest of its step. Some libraries block the host in the receive."""
_SETTLE_SECONDS = 0.5
"""Seconds before the kill in which a copy that is not stuck can finish."""


@dataclass
class Rank:
    """What one rank reported."""

    rank: int
    device_name: str
    rounds: list[Round]


@dataclass
class RanksResult:
    """The results of all ranks, up to the first failure."""

    ranks: list[Rank] = field(default_factory=list)
    rescue: Rescue | None = None
    error: str = ""
    """How a process crashed or hung, if one did."""


def run_ranks(options: RunOptions, ranks: int) -> RanksResult:
    """Test PyTorch on `ranks` processes with a private daemon."""
    timeout = options.timeout
    progress = options.progress
    result = RanksResult()
    with open_sandbox(options.settings, timeout) as sandbox:
        sandbox.use_loopback()
        task = options.first_task("eager", ["collectives", "pipeline", "rescue"], ranks=ranks)
        training = _Attempt(sandbox, "train", task, timeout, progress)
        restoring = None
        try:
            training.wait()
            if all(report.phase != "done" for report in training.reports()):
                progress(f"{ranks} ranks: killing rank {ranks - 1}")
                result.rescue = _kill_last_rank(sandbox, training)
                training.kill()
                task = msgspec.structs.replace(task, rounds=[], fresh=False)
                restoring = _Attempt(sandbox, "restore", task, timeout, progress)
                restoring.wait()
        except BaftError as error:
            result.error = error.message
        for rank, report in enumerate(training.reports()):
            if restoring is not None:
                report.rounds[-1].restore = restoring.reports()[rank].restore
            if report.platform is not None:
                result.ranks.append(Rank(rank, report.platform.device_name, report.rounds))
    return result


def _kill_last_rank(sandbox: Sandbox, attempt: _Attempt) -> Rescue:
    """Kill the rank that all others are receiving from, and wait until their last finished step is committed."""
    step = attempt.reports()[0].step

    def is_committed() -> bool:
        with Connection(sandbox.socket) as connection:
            status = connection.request(StatusRequest(job=JOB))
        assert isinstance(status, StatusReply)
        return any(job.committed.get("memory", 0) >= step for job in status.jobs)

    if attempt.task.device != "cpu":  # Gloo blocks the host
        sandbox.wait(lambda: all(report.phase == "launched" for report in attempt.reports()), _LAUNCH_TIMEOUT)
    stuck = not sandbox.wait(is_committed, _SETTLE_SECONDS)
    began = time.monotonic()
    kill(attempt.processes[-1])
    committed = sandbox.wait(is_committed, _RESCUE_TIMEOUT)
    return Rescue(
        step=step,
        stuck=stuck,
        seconds=time.monotonic() - began if committed else None,
        output="" if committed else sandbox.log(attempt.names[0]),
    )


class _Attempt:
    """One trainer process per rank. None exits by itself, so no result depends on how a process group shuts down."""

    def __init__(
        self, sandbox: Sandbox, name: str, task: Task, timeout: float, progress: Callable[[str], None]
    ) -> None:
        self.task = task
        self.names = [f"{name}-{rank}" for rank in range(task.ranks)]
        self._sandbox, self._timeout, self._progress = sandbox, timeout, progress
        self._paths = [sandbox.directory / f"{each}.json" for each in self.names]
        store = str(sandbox.shm_directory / f"{name}.store")  # $TMPDIR may have no file locks
        self.processes = []
        for rank, path in enumerate(self._paths):
            encoded = msgspec.json.encode(msgspec.structs.replace(task, rank=rank, store=store)).decode()
            self.processes.append(sandbox.spawn(self.names[rank], ["baft_torch._selftest_ranks", encoded, str(path)]))

    def reports(self) -> list[TrainerReport]:
        return [read_report(path) for path in self._paths]

    def wait(self) -> None:
        """Wait until all ranks are done or ready for the kill. Raise BaftError if one crashes or hangs."""

        def is_ready() -> bool:
            exited = [rank for rank, process in enumerate(self.processes) if has_exited(process)]
            reports = self.reports()
            self._progress(f"{self.task.ranks} ranks: {self._describe(reports[0])}")
            for rank, report in enumerate(reports):
                if report.error is not None:  # its exit may wait for the other ranks
                    raise BaftError(f"rank {rank} failed: {report.error[1]} {report.error[2]}".rstrip())
            if exited:
                raise self._exit_error(exited)
            return all(report.phase != "running" for report in reports)

        if not self._sandbox.wait(is_ready, self._timeout):
            reports = self.reports()
            rank = min(range(len(reports)), key=lambda rank: _progress_key(reports[rank]))
            raise self._error(rank, "timed out")

    def _exit_error(self, exited: list[int]) -> BaftError:
        """Blame a rank that got a signal, if any. The others may have raised only because they lost that peer."""
        for rank in exited:
            kill(self.processes[rank])
        rank = min(exited, key=lambda rank: self.processes[rank].returncode)
        status = self.processes[rank].returncode
        return self._error(rank, f"was killed by signal {-status}" if status < 0 else f"exited with code {status}")

    def _error(self, rank: int, how: str) -> BaftError:
        phase, output = self._describe(self.reports()[rank]), self._sandbox.log(self.names[rank])
        return BaftError(f"rank {rank} {how} ({phase}). Its last output: {output}")

    def _describe(self, report: TrainerReport) -> str:
        if report.platform is None:
            return "creating the process group"
        if not self.task.rounds:
            return "restoring after SIGKILL"
        return f"{self.task.rounds[min(len(report.rounds), len(self.task.rounds) - 1)]} round"

    def kill(self) -> None:
        for process in self.processes:
            kill(process)


def _progress_key(report: TrainerReport) -> tuple[bool, int, bool]:
    return report.platform is not None, len(report.rounds), report.phase != "running"
