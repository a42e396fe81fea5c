"""Follow the processes of one attempt until none is left: forward signals, wait for workers, and clean up."""

from __future__ import annotations

import contextlib
import os
import select
import signal
import time
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, replace
from operator import attrgetter

from baftd.errors import BaftError
from baftd.run.attempt import Attempt
from baftd.run.rank_output import AbortReader
from baftd.run.relay import OutputRelay
from baftd.run.signals import SignalInbox, signal_name
from baftd.run.warm.worker import WarmAttempt
from baftd.supervision.rank_file import RankDirectory, RankFile
from baftd.supervision.rank_state import Phase, Probe, RankState
from baftd.system.processes import Process, Terminator, top_level
from baftd.text.display import join_limited

__all__ = ["AttemptMonitor", "Outcome"]


POLL_INTERVAL = 0.05
OBSERVE_INTERVAL = 0.25
SCAN_INTERVAL = 10.0
"""Seconds between scans of /proc for the attempt's processes. The list is needed if the shim is killed."""
NOTICE_DELAY = 1.0
"""Seconds before processes that outlive the command are mentioned. Most are helpers that exit by themselves."""
KILL_TIMEOUT = 120.0
"""Seconds to wait for processes that were sent SIGKILL, unless they are still releasing their memory."""


@dataclass(frozen=True)
class Outcome:
    """The exit status of an attempt as a shell reports it, and a description of its end."""

    status: int
    description: str
    log: str = ""
    """Where the failed worker wrote its errors, unless that is the stderr of this process."""

    @classmethod
    def of_exit(cls, subject: str, returncode: int) -> Outcome:
        """Describe the exit of a process. A negative `returncode` is a signal."""
        if returncode < 0:
            return cls(128 - returncode, f"{subject} was killed by {signal_name(-returncode)}")
        return cls(returncode, f"{subject} exited with status {returncode}")


Judge = Callable[[Sequence[RankState]], Outcome | None]


class AttemptMonitor:
    """Supervises one attempt.

    Args:
        attempt: The running command.
        ranks: The directory in which its trainers report.
        signals: The signals to forward.
        grace: Seconds between SIGTERM and SIGKILL.
        report: Prints a message.
        on_ranks: Called with the state of all ranks: regularly, when the command exits, and when no process is left.
        release: Lets the signaled trainers of a job and epoch exit before their durable write has finished.
        is_replaceable: Tells whether the job can continue without this node, which has been asked to terminate.
        output: Has what the command prints. With it, the state of a rank that has aborted tells why.
    """

    def __init__(
        self,
        attempt: Attempt | WarmAttempt,
        ranks: RankDirectory,
        signals: SignalInbox,
        *,
        grace: float,
        report: Callable[[str], None],
        on_ranks: Callable[[Sequence[RankState]], None],
        release: Callable[[str, int], None],
        is_replaceable: Callable[[], bool] = lambda: False,
        is_restart: bool = False,
        output: OutputRelay | None = None,
    ) -> None:
        self._attempt = attempt
        self._ranks = ranks
        self._aborts = None if output is None else AbortReader(output)
        self._signals = signals
        self._release, self._is_replaceable = release, is_replaceable
        self._grace = grace
        self._is_restart = is_restart
        self._report = report
        self._on_ranks = on_ranks
        self._observe_at = self._scan_at = 0.0
        self._states: Sequence[RankState] = ()
        self._verdict: Outcome | None = None
        self._asked_to_exit: set[Process] = set()
        self._released: set[tuple[str, int]] = set()
        self._has_reported_unreadable = False

    def wait(self, judge: Judge) -> Outcome:
        """Wait until the command and its workers have exited, one of them has failed, or `judge` ends the attempt."""
        attempt = self._attempt
        for number in self._signals.pending:  # these arrived before the command existed, so it cannot have them
            attempt.take_recipients(number, ())
        while attempt.pid not in attempt.exits and not attempt.shim_died and self._verdict is None:
            self._tick(judge)
        outcome = self._verdict or Outcome.of_exit("the command", attempt.exits.get(attempt.pid, -signal.SIGKILL))
        if not outcome.status:
            outcome = self._wait_for_workers(judge) or outcome
        if not self.has_verdict:  # A whole job may have run between the last observation and the exit.
            self._on_ranks(self.read_ranks())
        return outcome

    @property
    def has_verdict(self) -> bool:
        """Whether the judge has ended the attempt."""
        return self._verdict is not None

    @property
    def is_terminating(self) -> bool:
        """Whether `baftd run` has been asked to terminate."""
        return self._signals.termination is not None

    @property
    def has_early_pause(self) -> bool:
        """Whether a process evaluates before any has attached."""
        return self._ranks.has_early_pause

    def _tick(self, judge: Judge | None = None) -> None:
        """Wait briefly, or until a process exits, then do what is due."""
        select.select([] if self._attempt.shim_died else [self._attempt], [], [], POLL_INTERVAL)
        self._attempt.poll()
        for number in self._signals.take():
            self._forward(number)
        now = time.monotonic()
        if now < self._observe_at:
            return
        self._observe_at = now + OBSERVE_INTERVAL
        known, self._states = self._states, self.read_ranks()
        self._on_ranks(self._states)
        self._release_signaled(known)  # by now, a signal to the whole node has reached this process too
        if now >= self._scan_at or len(self._states) != len(known):
            self._scan_at = now + SCAN_INTERVAL
            self._attempt.processes()
        if judge and self._signals.termination is None and not self._attempt.exits.get(self._attempt.pid):
            self._verdict = judge(self._states)

    def _release_signaled(self, ranks: Sequence[RankState]) -> None:
        """Overlap the restart with the durable write after SIGTERM, unless other code may rely on that write."""
        for rank in ranks if not self.is_terminating or self._is_replaceable() else ():
            is_unobserved = self.has_verdict or self.is_terminating or self._attempt.is_command(rank.pid)
            if rank.is_signaled and rank.epoch and is_unobserved and (rank.job, rank.epoch) not in self._released:
                self._released.add((rank.job, rank.epoch))
                self._release(rank.job, rank.epoch)

    def read_ranks(self) -> list[RankState]:
        """Return the state of the ranks. One that is known to have exited with 0 has not died, whatever it skipped."""
        ranks = self._ranks.read()
        if self._ranks.unreadable and not self._has_reported_unreadable:
            self._has_reported_unreadable = True
            self._report("cannot watch a trainer of another baftd version. Use one version for it and `baftd run`.")
        for index, rank in enumerate(ranks):
            if rank.has_died and (code := self._attempt.exits.get(rank.pid, 1)) <= 0:
                ranks[index] = (
                    replace(rank, signal=-code) if code else replace(rank, phase=Phase.LEFT, has_crashed=False)
                )
        return ranks if self._aborts is None else self._aborts.annotate(ranks)

    def _forward(self, number: int) -> None:
        """Send a signal to the processes that need it, unless its sender has reached them too."""
        processes = self._attempt.processes()
        reached = set(self._attempt.take_recipients(number, processes))
        if number == self._signals.save_signal:
            trainers = {rank.pid for rank in self._ranks.read() if rank.is_attached}
            targets = [process for process in processes if process.pid in trainers]
            action = "the trainers are saving their newest step" if targets else "no trainer is attached to save"
            self._report(f"received {signal_name(number)}: {action}.")
        else:
            targets = [process for process in processes if process.pid == self._attempt.pid] or top_level(processes)
        for process in targets:
            if process not in reached:
                process.send(number)
        if self._signals.is_termination(number):
            # Shells start background workers with SIGINT and SIGQUIT ignored, so those still need SIGTERM later.
            if number == signal.SIGTERM:
                self._asked_to_exit.update(reached, targets)
            for process in processes:
                if process.state == "T":
                    process.send(signal.SIGCONT)

    def request_probes(self, ranks: Sequence[RankState]) -> None:
        """Ask ranks where they are."""
        for _, file in self._files(ranks):
            file.read_probe()  # discards an answer from an earlier step
            file.request_probe()

    def read_probes(self, ranks: Sequence[RankState]) -> list[tuple[RankState, Probe]]:
        """Return the answers that have arrived."""
        return [(rank, probe) for rank, file in self._files(ranks) if (probe := file.read_probe()) is not None]

    def _files(self, ranks: Sequence[RankState]) -> list[tuple[RankState, RankFile]]:
        key = attrgetter("pid", "job", "attempt_id", "rank")
        files = {key(file.identity): file for file in self._ranks.files()}
        return [(rank, files[key(rank)]) for rank in ranks if key(rank) in files]

    def _wait_for_workers(self, judge: Judge) -> Outcome | None:
        """Wait for the workers of a launcher that has returned successfully without them, as msrun does by default.

        Until a trainer attaches, any process that was left behind may be a worker. From then on, only those that run
        a trainer count.

        Returns:
            The first failure, or None if there was none.
        """
        attempt = self._attempt
        roots = _roots(attempt.processes())
        left = set(roots.values())
        logs = {pid: log for pid in left if (log := _stderr(pid)) != _stderr(os.getpid())}
        earlier = {rank.pid for rank in self._ranks.read()}
        trainers = set(earlier)
        notice_at = time.monotonic() + NOTICE_DELAY
        while left and not attempt.shim_died:
            if new := {rank.pid for rank in self._ranks.read()} - trainers:
                trainers |= new
                roots = {**_roots(attempt.processes()), **roots}
            traced = trainers and trainers - earlier <= roots.keys()  # a trainer may exit before it is traced
            awaited = {roots[pid] for pid in trainers if pid in roots} if traced else left
            for pid in sorted(awaited):
                if attempt.exits.get(pid):
                    return replace(Outcome.of_exit(f"worker process {pid}", attempt.exits[pid]), log=logs.get(pid, ""))
            if attempt.is_over or awaited <= attempt.exits.keys():
                break
            if (number := self._signals.termination) is not None:
                return Outcome(128 + number, f"received {signal_name(number)} before the workers had finished")
            if time.monotonic() >= notice_at and not self._is_restart:
                notice_at = float("inf")
                self._report(f"the command has returned; waiting for the processes that it left ({_pids(awaited)}).")
            self._tick(judge)
            if self._verdict is not None:
                return self._verdict
        return None

    def terminate(self) -> None:
        """Terminate what is left of the attempt. Raises `BaftError` if a process survives SIGKILL."""
        attempt = self._attempt
        attempt.poll()
        while self._signals.pending and not attempt.is_over:  # they may have reached some processes already
            self._tick()
        terminator = Terminator(time.monotonic() + self._grace, self._asked_to_exit)
        killing = False
        while not attempt.is_over:
            processes, now = attempt.processes(), time.monotonic()
            pids = _pids([process.pid for process in processes])
            if processes and now >= terminator.progress_at + KILL_TIMEOUT:
                raise BaftError(
                    f"processes of the command did not exit {KILL_TIMEOUT:g} s after SIGKILL ({pids}).",
                    hint="They belong to another user, or are blocked on a device or file system; see `dmesg`.",
                )
            if processes and now >= terminator.deadline and not killing:
                killing = True
                self._report(f"killing the processes that did not exit within {self._grace:g} s ({pids}).")
            terminator.advance(processes, now)
            self._tick()
        self._on_ranks(self._ranks.read())


def _roots(processes: Sequence[Process]) -> dict[int, int]:
    """Map each PID to the top-level process from which it descends. `processes` lists parents first."""
    roots: dict[int, int] = {}
    for process in processes:
        roots[process.pid] = roots.get(process.parent, process.pid)
    return roots


def _stderr(pid: int) -> str:
    with contextlib.suppress(OSError):  # it has exited, or belongs to another user
        return os.readlink(f"/proc/{pid}/fd/2")
    return ""


def _pids(pids: Collection[int]) -> str:
    return f"pid {join_limited([str(pid) for pid in sorted(pids)])}"
