"""Run a command until it succeeds or the restart policy stops it, then make its last step durable."""

from __future__ import annotations

import contextlib
import hashlib
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from baftd.errors import BaftError, Degraded
from baftd.launch.attempt import Attempt, CannotExecute
from baftd.launch.auto_attach import AttachReport, AutoAttach
from baftd.launch.daemon_watch import DaemonWatch
from baftd.launch.jobs import (
    committed_step,
    has_finished,
    query_head,
    query_job,
    query_remote_ranks,
    request_prefetch,
    save_last_step,
)
from baftd.launch.liveness import LivenessMonitor
from baftd.launch.monitor import HANG_STATUS, AttemptMonitor, Outcome
from baftd.launch.private_directory import PrivateDirectory
from baftd.launch.restart_costs import RestartCostReporter
from baftd.launch.restart_policy import AttemptResult, RestartPolicy, Stop
from baftd.launch.signals import SignalInbox, signal_name
from baftd.launch.warm.pool import WarmPool
from baftd.settings import Settings, format_duration
from baftd.supervision.rank_file import DIRECTORY_VARIABLE, RankDirectory
from baftd.supervision.rank_state import Phase, RankState
from baftd.wire.client import Connection
from baftd.wire.messages import HangReport
from baftd.wire.messages.supervision import HeadReply

__all__ = ["RESTART_VARIABLE", "RunOptions", "Supervisor"]

RESTART_VARIABLE = "BAFT_RESTART_COUNT"
_INCARNATION_VARIABLE = "BAFTD_INCARNATION"

EXIT_MARGIN = 10.0
"""Seconds that a process gets after SIGTERM in addition to `exit_wait`."""
LAUNCHER_EXIT_TIME = 1.0
"""Seconds by which a launcher may outlive its ranks. A cold launcher takes longer than that to start."""
ATTACH_NOTICE_DELAY = 30.0
"""Seconds after which a command that has not attached is mentioned."""


@dataclass(frozen=True)
class RunOptions:
    """The command and the options of `baftd run`. `auto_attach` requires `job`."""

    command: Sequence[str]
    job: str | None
    max_restarts: int | None
    crash_loop_limit: int
    restart_delay: float | None
    hang_timeout: float | None
    auto_attach: bool
    start_timeout: float | None = None


class Supervisor:
    """Runs the attempts of one `baftd run`.

    Args:
        options: What to run.
        settings: The settings of this process.
        environment: The command's environment, from which trainers load the same settings.
        directory: Where the trainers report. The caller closes it.
        signals: The signals that this process receives.
        daemon: The started watch over the daemon.
        report: Prints a message.
        warm: The pool of `--warm-restart`, or None. The caller closes it.
    """

    def __init__(
        self,
        options: RunOptions,
        settings: Settings,
        environment: Mapping[str, str],
        directory: PrivateDirectory,
        signals: SignalInbox,
        daemon: DaemonWatch,
        report: Callable[[str], None],
        warm: WarmPool | None = None,
    ) -> None:
        self._warm = warm
        self._options = options
        self._settings = settings
        self._environment = environment
        self._directory = directory
        self._signals = signals
        self._daemon = daemon
        self._report = report
        self._auto_attach = None
        if options.auto_attach and options.job is not None:
            self._auto_attach = AutoAttach(options.job, directory.path() / "auto-attach")
        self._attached: set[str] = set()
        self._epochs: dict[str, int] = {}
        """The jobs that the command has resumed, with their newest epochs. A job that was refused is not included."""
        self._resumed: dict[str, int] = {}
        """The step from which each job first resumed in the current attempt."""
        self._finished: dict[str, int] = {}
        """The last step of each job that the current attempt has trained to the end."""
        self._reached = 0
        """The last step that the previous attempt's ranks finished."""
        self._step = 0
        """The same for the current attempt."""
        self._ranks: Sequence[RankState] = ()
        """The local ranks of the current attempt."""
        self._audited: set[str] = set()
        """The jobs whose local ranks have all passed an audit, and have not failed one since."""
        self._heads: dict[str, HeadReply] = {}
        """How far each job had come in the cluster when that was last asked."""
        self._reported: set[str] = set()
        self._restart_costs = RestartCostReporter(settings, report, suggest_warm=warm is None)
        self._notice_at = time.monotonic() + ATTACH_NOTICE_DELAY

    def run(self) -> int:
        """Run the command, save its jobs and return the exit status for `baftd run`."""
        try:
            status = self._run_attempts()
        except CannotExecute as error:
            self._report(str(error))
            if not self._epochs:
                return error.exit_code
            status = error.exit_code
        except (BaftError, OSError) as error:
            self._report(f"cannot continue to run the command: {error}")
            status = BaftError.exit_code
        self._restart_costs.flush()
        if self._auto_attach is not None:
            for line in (
                self._auto_attach.report().summary(resumed=bool(self._epochs) or not self._attached).splitlines()
            ):
                self._report(line)
        elif not self._attached:
            self._report("no process of the command attached to baftd on this node.")
        return status if self._save_jobs() else status or Degraded.exit_code

    def _run_attempts(self) -> int:
        options = self._options
        policy = RestartPolicy(options.max_restarts, options.crash_loop_limit, options.restart_delay)
        initial = self._committed_steps()
        restarts = 0
        while True:
            self._has_progressed()
            for name in self._attached or set(filter(None, [options.job])):
                request_prefetch(self._settings, name)
            began, heads = time.monotonic(), self._heads
            outcome = self._run_attempt(restarts)
            if outcome.status == HANG_STATUS:
                self._report_hang()
            terminated = self._signals.termination is not None
            standby = 0.0
            if outcome.status and not terminated and not self._resumed:
                self._has_progressed()
                if any(head != heads.get(job, head) for job, head in self._heads.items()):  # this node is a spare
                    standby = time.monotonic() - began
                    if all(head.finished or has_finished(self._settings, job) for job, head in self._heads.items()):
                        self._report(f"{outcome.description}, but its job has finished on other nodes.")
                        return 0
            committed = self._committed_steps() if outcome.status and not terminated else {}
            committed |= self._finished  # the daemon no longer lists these
            if not self._attached:  # the trainers of --job may run where they cannot report, as in a container
                self._resumed = {job: initial.get(job, 0) for job, step in committed.items() if step}
            decision = policy.decide(
                AttemptResult(outcome.status, terminated, self._resumed, committed, self._finished, standby)
            )
            if isinstance(decision, Stop):
                if decision.reason:
                    self._report(f"{outcome.description}. Not restarting: {decision.reason}.")
                return outcome.status
            restarts = decision.number
            if self._warm is not None:
                self._warm.note_failures(policy.failures, options.crash_loop_limit, attached=bool(self._attached))
            limit = "" if options.max_restarts is None else f" of {options.max_restarts}"
            when = f"in {format_duration(decision.delay)}" if decision.delay else "now"
            self._report(f"{outcome.description}. Restart {restarts}{limit} {when}.")
            restart_at = time.monotonic() + decision.delay
            if self._wait_for_rank_zero() and self._warm is not None:
                restart_at = max(restart_at, time.monotonic() + LAUNCHER_EXIT_TIME)
            while self._signals.termination is None and time.monotonic() < restart_at:
                time.sleep(0.05)
            if self._signals.termination is not None:
                self._report(f"received {signal_name(self._signals.termination)}. Not restarting.")
                return outcome.status

    def _wait_for_rank_zero(self) -> bool:
        """Wait until rank 0 of the failed attempt is gone, and return whether it ran on another node.

        That node usually hosts the launchers' store. A launcher that joins the old store never meets the new one.
        """
        members = [rank for rank in self._ranks if rank.epoch]
        if not members or any(rank.rank == 0 for rank in members):
            return False
        deadline, first_step = time.monotonic() + self._settings.rendezvous_timeout, None
        while self._signals.termination is None and time.monotonic() < deadline:
            zero = next((one for one in query_remote_ranks(self._settings, members) or () if one.rank == 0), None)
            if zero is None:
                break
            if first_step is None:
                first_step = zero.step
                self._report(f"waiting for the attempt to end on node {zero.node}, which has rank 0.")
            elif zero.step > first_step + 1:  # it trains without this node
                break
            time.sleep(0.2)
        return True

    def _run_attempt(self, restarts: int) -> Outcome:
        options, save_signal = self._options, self._signals.save_signal
        grace = self._settings.exit_wait + EXIT_MARGIN
        self._resumed, self._finished = {}, {}
        self._reached, self._step = self._step, 0
        directory = self._directory.path()
        probes = options.hang_timeout is not None or options.start_timeout is not None
        self._audited |= {r.job for r in self._ranks} - {r.job for r in self._ranks if not r.passed_audit}
        self._audited -= {rank.job for rank in self._ranks if rank.failed_audit}
        ranks = RankDirectory(directory / f"attempt-{restarts}", probes=probes, audited=self._audited)
        environment = {**self._environment, DIRECTORY_VARIABLE: str(ranks.path), RESTART_VARIABLE: str(restarts)}
        if self._auto_attach is not None:
            self._auto_attach.use_directory(directory / "auto-attach")
            environment = self._auto_attach.environment(environment)
        if restarts and (first_id := environment.get(_INCARNATION_VARIABLE)):
            # Each attempt needs a new ID, and all nodes must derive the same one.
            environment[_INCARNATION_VARIABLE] = hashlib.sha256(f"{first_id}:{restarts}".encode()).hexdigest()[:32]
        self._signals.discard()
        ignored = [] if save_signal is None else [save_signal]  # it would kill launchers and spawned data loaders
        start = Attempt if self._warm is None else self._warm.start
        attempt = start(options.command, environment, directory=directory, grace=grace, ignored_signals=ignored)
        with contextlib.closing(attempt), contextlib.closing(ranks):
            liveness = LivenessMonitor(options.hang_timeout, options.start_timeout, grace)
            return AttemptMonitor(
                attempt, ranks, self._signals, settings=self._settings, liveness=liveness, grace=grace,
                report=self._report, on_ranks=self._on_ranks, has_progressed=self._has_progressed,
            ).run()  # fmt: skip

    def _on_ranks(self, ranks: Sequence[RankState]) -> None:
        self._ranks = ranks
        self._restart_costs.observe(ranks)
        self._step = min((rank.step for rank in ranks), default=0)
        if self._warm is not None:
            self._warm.is_catching_up = bool(self._reached) and self._step <= self._reached
            self._warm.note_trainers(rank.pid for rank in ranks)
        expected = self._options.job
        is_first = not self._attached
        self._attached.update(rank.job for rank in ranks)
        if is_first and self._attached and expected is not None and expected not in self._attached:
            self._report(
                f"--job is {expected}, but the command attached as {', '.join(sorted(self._attached))}. The script's "
                f"name applies, and job {expected} is left alone."
            )
        self._finished.update({rank.job: rank.step for rank in ranks if rank.phase is Phase.FINISHED})
        for rank in ranks:
            if rank.epoch is not None:
                self._epochs[rank.job] = max(rank.epoch, self._epochs.get(rank.job, 0))
                self._resumed.setdefault(rank.job, rank.resumed_step)
        report = self._auto_attach.report() if self._auto_attach is not None else AttachReport()
        for line in [*(f"checkpointing job {job}." for job in report.attached), *report.refused, *report.notes]:
            self._report_once(f"auto-attach: {line}")
        if time.monotonic() >= self._notice_at:
            self._notice_at = float("inf")
            if self._attached or report.refused:
                return
            if elsewhere := [
                job for job, head in self._heads.items() if query_head(self._settings, job) not in (None, head)
            ]:
                self._report(f"job {elsewhere[0]} is training on other nodes. This node waits as a spare.")
            else:
                self._report(
                    f"no trainer has attached in the first {ATTACH_NOTICE_DELAY:g} s. Until one does, no checkpoints "
                    "are saved and no hang is detected."
                )
                if self._auto_attach is not None and not report.python_started:
                    self._report(report.summary())

    def _has_progressed(self) -> bool:
        """Return whether a job of this run has committed or finished on any node since the previous call."""
        before = self._heads
        jobs = self._attached or set(filter(None, [self._options.job]))
        self._heads = {job: head for job in jobs if (head := query_head(self._settings, job) or before.get(job))}
        return any(head != before.get(job, head) for job, head in self._heads.items())

    def _report_hang(self) -> None:
        """Tell the daemon that the attempt failed. Its ranks may have saved and exited as if they were preempted."""
        try:
            with Connection(self._settings.socket, connect_timeout=1.0) as connection:
                for job, epoch in self._epochs.items():
                    connection.request(HangReport(job=job, epoch=epoch), 10.0)
        except BaftError as error:
            self._report(f"the daemon's metrics will not show this hang as a failure: {error}")

    def _report_once(self, message: str) -> None:
        if message not in self._reported:
            self._reported.add(message)
            self._report(message)

    def _jobs(self) -> dict[str, int | None]:
        """Return the jobs of this run with their epochs. --job counts only if no trainer has reported."""
        if self._attached or self._options.job is None or self._auto_attach is not None:
            return dict(self._epochs)
        return {self._options.job: None}

    def _committed_steps(self) -> dict[str, int]:
        """Return the newest committed step of each job, waiting for a daemon that is being replaced."""
        deadline = time.monotonic() + self._settings.connect_timeout
        while True:
            try:
                return {job: committed_step(query_job(self._settings, job)) for job in self._jobs()}
            except BaftError as error:
                if time.monotonic() >= deadline or self._signals.termination is not None:
                    self._report(f"cannot tell whether the attempt made progress: {error}")
                    return {}
            time.sleep(0.2)

    def _save_jobs(self) -> bool:
        """Make the last step of every job durable, and return whether that succeeded. Another Ctrl-C stops waiting."""
        interrupts = self._signals.interrupts

        def check() -> None:
            if self._signals.interrupts > interrupts:
                raise KeyboardInterrupt

        def reached(job: str) -> int:
            return min((rank.step for rank in self._ranks if rank.job == job), default=0)

        self._daemon.expedite()
        try:
            results = [
                save_last_step(self._settings, job, epoch, reached=reached(job), report=self._report, check=check)
                for job, epoch in sorted(self._jobs().items())
            ]
        except KeyboardInterrupt:
            self._report("interrupted before the last step was durable. `baftd list` shows what the daemon has saved.")
            return False
        return all(results)
