"""The attempts of one `baftd run`, and the restart between two of them, in order.

1. `Membership.next_attempt` lets the delay pass, and waits until the other nodes need this one.
2. `_prepare` has the daemon prefetch the checkpoint, and `_start` starts the command.
3. `AttemptWatch` collects evidence until the command exits, is broken, hangs, diverges or an operator ends it.
4. `_end` terminates the remaining processes, which save their last step, and notifies the other nodes.
5. `Membership.conclude` has all nodes' evidence turned into an incident (`diagnose`) and an action (`respond`).
6. `_decide` asks the daemon what the attempt achieved, and restarts at 1 or stops (`RestartPolicy`).
7. After the last attempt, `_save_jobs` makes the newest step of each job durable, and checks it (`ExpectedStep`).

The names in parentheses make the decisions, without I/O.
"""

from __future__ import annotations

import contextlib
import hashlib
import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

from msgspec import structs

from baftd.bootstrap._baftd_hooks import NOT_ATTACHED
from baftd.errors import BaftError, Degraded, UsageError
from baftd.run import jobs
from baftd.run.attempt import Attempt, CannotExecute
from baftd.run.attempt_watch import HANG_STATUS, AttemptWatch
from baftd.run.auto_attach import AttachReport, AutoAttach
from baftd.run.compile_cache import CompileCache
from baftd.run.daemon_watch import DaemonWatch
from baftd.run.incident_link import IncidentLink
from baftd.run.last_step import ExpectedStep
from baftd.run.launcher_membership import LauncherMembership
from baftd.run.launchers import configure, shorter_waits
from baftd.run.limits import Limits
from baftd.run.member import Member
from baftd.run.membership import CANCELED, Membership, Notify, Start
from baftd.run.monitor import AttemptMonitor, Outcome
from baftd.run.private_directory import PrivateDirectory, read_refusal
from baftd.run.relay import OutputRelay
from baftd.run.restart_costs import RestartCostReporter
from baftd.run.restart_policy import AttemptResult, Restart, RestartPolicy, Stop
from baftd.run.run_record import RunRecord
from baftd.run.signals import SignalInbox
from baftd.run.torchrun_store import reopen_rendezvous
from baftd.run.tracebacks import keep_traceback
from baftd.run.warm.pool import WarmPool
from baftd.run.warm.rehearsal import lone_assignment
from baftd.settings import Settings, format_duration
from baftd.supervision.accounting import format_positions
from baftd.supervision.environment import LAUNCHER_VARIABLE, RESTART_VARIABLE, RESUME_VARIABLE, STARTED_VARIABLE
from baftd.supervision.last_steps import read_last_step
from baftd.supervision.model.account import Exit
from baftd.supervision.model.incident import Evidence
from baftd.supervision.model.roster import CachePlan
from baftd.supervision.rank_file import DIRECTORY_VARIABLE, RankDirectory
from baftd.supervision.rank_state import RankState
from baftd.text.display import encodable
from baftd.wire.client import Connection
from baftd.wire.messages import HangReport

__all__ = ["RESTART_VARIABLE", "RunOptions", "Supervisor"]

_INCARNATION_VARIABLE = "BAFTD_INCARNATION"

EXIT_MARGIN = 10.0
"""Seconds that a process gets after SIGTERM in addition to `exit_wait`."""
TORCHRUN_GRACE = 30.0
"""Seconds after which torchrun kills its terminated workers by default."""
ATTACH_NOTICE_DELAY = 30.0
"""Seconds after which a command that has not attached is mentioned."""


@dataclass(frozen=True)
class RunOptions:
    """The command and the options of `baftd run`. `auto_attach` requires `job`, and `inf` turns a timeout off."""

    command: Sequence[str]
    job: str | None
    max_restarts: int | None
    crash_loop_limit: int | None
    restart_delay: float | None
    hang_timeout: float | None
    auto_attach: bool
    start_timeout: float | None = None
    notify: Notify | None = None
    is_clustered: bool = False
    """Whether the daemon belongs to a cluster, so that the job may have other nodes."""
    has_durable_tier: bool = True
    """If False, the user has accepted that checkpoints are lost, and a lost last step does not fail the run."""


class _Launch(NamedTuple):
    """An attempt that is ready to start."""

    command: Sequence[str]
    environment: Mapping[str, str]
    ignored_signals: Sequence[int]
    ranks: RankDirectory
    is_restart: bool


class _HandedOver(Exception):
    """This node has nothing left to save."""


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
        warm: The pool for warm restarts, or None. The caller closes it.
        member: This node's part in a run with `--nnodes`, or None. The caller closes it.
        output: The relay of the output, or None. The caller starts and closes it.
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
        member: Member | None = None,
        output: OutputRelay | None = None,
    ) -> None:
        self._output = output
        self._warm = warm
        self._has_roster = member is not None
        self._member = member
        self._options = options
        self._settings = settings
        self._environment = environment
        self._started = time.time()
        self._directory = directory
        self._signals = signals
        self._daemon = daemon
        self._report = report
        self._auto_attach = None
        if options.auto_attach and options.job is not None:
            self._auto_attach = AutoAttach(options.job, directory.path() / "auto-attach")
        self._compile_cache = None
        if settings.compile_cache is not None:
            self._compile_cache = CompileCache(
                settings.compile_cache, options.job, options.command, report, host=settings.node,
                has_unknown_peers=options.is_clustered and member is None,
            )  # fmt: skip
        self._grace = settings.exit_wait + EXIT_MARGIN
        self._new_policy = partial(RestartPolicy, options.max_restarts, options.crash_loop_limit, options.restart_delay)
        self._policy = self._new_policy()
        self._record = RunRecord(options.job)
        self._link = IncidentLink(settings, self._record)
        self._membership: Membership = member or LauncherMembership(
            settings, self._record, self._link, signals, report, is_warm=warm is not None, notify=options.notify
        )
        self._reported: set[str] = set()
        self._saved: tuple[str, bool] | None = None
        """The result of `_save_jobs` for the last attempt."""
        self._is_preempted = False
        """Whether a signal has ended this node's attempt. It then saves, even if the job restarts without it."""
        self._restart_costs = RestartCostReporter(settings, report)
        self._notice_at = time.monotonic() + ATTACH_NOTICE_DELAY
        daemon.is_dispensable = self._has_daemon_saved_all

    def run(self) -> int:
        """Run the command, save its jobs and return the exit status for `baftd run`."""
        has_started = True
        try:
            end = self._run_attempts()
        except CannotExecute as error:
            self._report(str(error))
            end = Exit(status=error.exit_code, reason=str(error))
            has_started = bool(self._record.epochs)
        except (BaftError, OSError) as error:
            self._report(f"cannot continue to run the command: {error}")
            status = error.exit_code if self._has_roster and isinstance(error, BaftError) else BaftError.exit_code
            end = Exit(status=status, reason=str(error))
        self._restart_costs.flush()
        if not end.status and self._has_attached_nothing():
            end = Exit(status=UsageError.exit_code, reason="--auto-attach has found nothing to attach")
            self._report(f"{end.reason}. If that is intended, pass --accept {NOT_ATTACHED}.")

        is_canceled = end.outcome == CANCELED.outcome
        saved, is_safe = "", True
        if has_started and (self._is_preempted or not self._membership.was_replaced):
            self._report_summary()
            saved, is_safe = self._save_jobs(is_canceled=is_canceled)

        status = end.status or (0 if is_safe else Degraded.exit_code)
        if not is_canceled and (terminated := self._signals.describe_exit()) is not None:
            end = terminated  # but not its status: torchrun exits with 1 after SIGTERM
        reason = _for_report(end.reason).rstrip(".") or "the command has succeeded"
        self._membership.on_exit(structs.replace(end, status=status, reason=reason, saved=saved, is_safe=is_safe))
        return status

    def _run_attempts(self) -> Exit:
        """Return how the attempts have ended. The reason is empty if there is none, or if another node decided."""
        membership, initial, delay = self._membership, self._committed_steps(), 0.0
        while start := membership.next_attempt(self._environment, delay, self._on_idle, self._check_cache):
            if self._policy.restarts != start.failures:  # the job has had attempts without this node
                self._policy = self._new_policy()
                self._policy.restarts = start.failures
            outcome, evidence = self._run_attempt(start)
            self._is_preempted = self._signals.termination is not None and not membership.was_replaced
            result = membership.conclude(outcome.status, evidence, self._save_jobs)
            self._report_incident(evidence)
            if result is None:
                self._report_ending()
                self._policy, delay = self._new_policy(), 0.0
                continue
            decision = self._decide(outcome, result, initial)
            if isinstance(decision, Stop):
                if self._signals.termination is None:
                    membership.quit(decision.reason)
                return Exit(status=0 if decision.finished_elsewhere else result.status, reason=decision.reason)
            delay = decision.delay
        return membership.exit_status()

    def _on_idle(self) -> None:
        """Let a spare that has never run the command get ready for a warm start."""
        if self._warm is not None and not self._warm.has_started and self._member is not None and self._member.is_spare:
            command, environment, ignored = self._command(Start(0, 0, CachePlan(), lone_assignment()))
            self._warm.rehearse(command, environment, directory=self._directory.path(), ignored_signals=ignored)

    def _check_cache(self) -> str:
        """See `CheckCache`."""
        if self._compile_cache is None:
            return "it is off"
        return _for_report(self._compile_cache.find_problem(self._policy.failures))

    def _run_attempt(self, start: Start) -> tuple[Outcome, Evidence]:
        options, membership = self._options, self._membership
        launch = self._prepare(start)
        is_uncached = self._compile_cache is not None and not self._compile_cache.is_used
        unattended = self._settings.unattended
        limits = Limits(options.hang_timeout, options.start_timeout, unattended, membership.history, is_uncached)
        watch = AttemptWatch(self._settings, limits, self._grace, membership, self._link, self._record, self._report)
        try:
            with self._start(launch) as monitor:
                outcome = watch.wait(monitor)
                watch.refusal = read_refusal(launch.ranks.path) if outcome.status else None
                membership.on_outcome(outcome.status, watch.evidence())
                self._end(monitor, outcome, watch)
                watch.collector.observe(time.monotonic(), monitor.read_ranks())
        except CannotExecute as error:
            if not limits.history.action.keeps_trying:  # otherwise its file system may return
                raise
            outcome = Outcome(error.exit_code, str(error).rstrip("."))
            watch.collector.on_exit(time.monotonic(), outcome.status, outcome.description, has_waited=False)
            membership.on_outcome(outcome.status, watch.evidence())
        if outcome.status:
            keep_traceback(self._settings.run_dir, watch.collector.errors, outcome.log, self._report)
        return outcome, watch.evidence()

    # ------------------------------------------------------------ 2. start the command

    def _prepare(self, start: Start) -> _Launch:
        restarts, assignment = start.restarts, start.assignment
        if assignment is not None:
            self._notice_at = time.monotonic() + ATTACH_NOTICE_DELAY
        for job in self._record.expected:
            jobs.request_prefetch(self._settings, job)
        self._record.begin_attempt()
        self._saved = None
        name = f"attempt-{restarts if assignment is None else assignment.attempt_id}"
        ranks = RankDirectory(self._directory.next_attempt(name), probes=True, audited=self._record.audited)
        command, environment, ignored = self._command(start)
        environment[DIRECTORY_VARIABLE] = str(ranks.path)
        if restarts and assignment is None and reopen_rendezvous(command, environment):
            self._report("reopened torchrun's rendezvous, which a failed attempt had closed.")
        return _Launch(command, environment, ignored, ranks, is_restart=restarts > 0)

    @contextlib.contextmanager
    def _start(self, launch: _Launch) -> Iterator[AttemptMonitor]:
        command, environment, ignored, ranks, is_restart = launch
        directory = self._directory.path()
        self._signals.discard()
        spawn = Attempt if self._warm is None else self._warm.start
        attempt = spawn(command, environment, directory=directory, grace=self._grace, ignored_signals=ignored)
        with contextlib.closing(attempt), contextlib.closing(ranks):
            yield AttemptMonitor(
                attempt, ranks, self._signals, grace=self._grace, report=self._report, on_ranks=self._on_ranks,
                release=partial(jobs.announce_restart, self._settings), is_replaceable=self._membership.is_replaceable,
                is_restart=is_restart, output=self._output,
            )  # fmt: skip

    def _command(self, start: Start) -> tuple[Sequence[str], dict[str, str], list[int]]:
        """Return the arguments, the environment and the ignored signals of an attempt."""
        restarts, assignment = start.restarts, start.assignment
        environment = {**self._environment, RESTART_VARIABLE: str(restarts), STARTED_VARIABLE: str(self._started)}
        environment[LAUNCHER_VARIABLE] = start.launcher
        if job := self._membership.history.interrupted:
            environment[RESUME_VARIABLE] = job
        if self._compile_cache is not None:
            environment |= self._compile_cache.variables(environment, self._policy.failures, start.cache, assignment)
        if self._grace > TORCHRUN_GRACE:
            environment.setdefault("TORCH_ELASTIC_SHUTDOWN_TIMEOUT", str(math.ceil(self._grace)))
        if self._auto_attach is not None:
            self._auto_attach.use_directory(self._directory.path() / "auto-attach")
            environment = self._auto_attach.environment(environment)
        if restarts and (first_id := environment.get(_INCARNATION_VARIABLE)):
            # Each attempt needs a new ID, and all nodes must derive the same one.
            environment[_INCARNATION_VARIABLE] = hashlib.sha256(f"{first_id}:{restarts}".encode()).hexdigest()[:32]
        if assignment is None:
            command = self._options.command
        else:
            command, environment = configure(self._options.command, environment, assignment, self._report)
        environment |= shorter_waits(command, environment)
        save_signal = self._signals.save_signal  # it would kill launchers and spawned data loaders
        return command, environment, [] if save_signal is None else [save_signal]

    # ------------------------------------------------------------ 3. watch the ranks

    def _on_ranks(self, ranks: Sequence[RankState]) -> None:
        is_first = not self._record.attached
        self._record.observe(ranks)
        self._link.poll(self._membership)
        self._restart_costs.observe(ranks)
        if self._warm is not None:
            self._warm.note_trainers(rank.pid for rank in ranks)
        if self._compile_cache is not None:
            self._compile_cache.maintain(has_rank_zero=any(rank.rank == 0 for rank in ranks))
        self._report_attachments(is_first)

    # ------------------------------------------------------------ 4. end the attempt

    def _end(self, monitor: AttemptMonitor, outcome: Outcome, watch: AttemptWatch) -> None:
        if self._warm is not None:
            self._warm.report_starts()
        jobs.announce_termination(self._settings, monitor.read_ranks())
        if watch.is_abandoned:
            self._announce_end()
        monitor.terminate()
        if outcome.status or self._signals.termination is not None:
            self._announce_end()
        if outcome.status == HANG_STATUS:  # its ranks may have saved and exited as if they were preempted
            try:
                with Connection(self._settings.socket, connect_timeout=1.0) as connection:
                    for job, epoch in self._record.epochs.items():
                        idle = watch.collector.idle_seconds(time.monotonic(), job)
                        connection.request(HangReport(job=job, epoch=epoch, idle_seconds=idle), 10.0)
            except BaftError as error:
                self._report(f"the daemon's metrics will not show this hang as a failure: {error}")

    def _announce_end(self) -> None:
        for rank in self._record.abandoned():
            jobs.announce_end(self._settings, [rank], rank.rank)

    # ------------------------------------------------------------ 5. and 6. restart or stop

    def _report_incident(self, evidence: Evidence) -> None:
        if (incident := self._membership.incident) is not None and not incident.is_ongoing:
            self._link.sync(self._membership)
            positions = format_positions(evidence.ranks) if incident.kind == "hang" else ()
            for line in filter(None, [*positions, self._membership.history.action.advice]):
                self._report_ending()
                self._report(line)

    def _report_ending(self, decision: str = "") -> None:
        """Print why the attempt is over, unless that has been done, in one line with the `decision`."""
        ending, self._membership.ending = self._membership.ending, ""
        if line := f"{ending} On this node, {decision}" if ending and decision else ending or decision:
            self._report(line)

    def _decide(self, outcome: Outcome, result: AttemptResult, initial: Mapping[str, int]) -> Restart | Stop:
        """Consult the policy and report its decision. The `initial` steps precede the run."""
        options, record, terminated = self._options, self._record, self._signals.termination is not None
        committed = self._committed_steps() if result.status and not terminated else {}
        committed |= record.finished  # the daemon no longer lists these
        # A trainer that this process cannot watch, as in another container, reports a lost step by its own status.
        is_unsaved = outcome == Outcome.of_exit("the command", Degraded.exit_code) and not record.attached
        result = replace(
            result, terminated=terminated, resumed=record.resumed, committed=committed, finished=record.finished,
            initial=None if record.attached else initial, is_unsaved=is_unsaved, ended_at=time.monotonic(),
        )  # fmt: skip
        decision = self._policy.decide(result)
        if self._compile_cache is not None and self._policy.failures:
            self._compile_cache.discard()
        if isinstance(decision, Stop):
            self._report_ending()
        if isinstance(decision, Restart):
            if self._warm is not None:
                self._warm.note_failures(
                    self._policy.failures, self._policy.crash_loop_limit, attached=bool(record.attached)
                )
            limit = "" if options.max_restarts is None else f" of {options.max_restarts}"
            when = f"in {format_duration(decision.delay)}" if decision.delay else "now"
            self._report_ending(f"{outcome.description}. Restart {decision.number}{limit} {when}.")
            if minutes := math.ceil(decision.retries_for / 60):
                self._report(f"retrying for {minutes} min more, in case this is an outage. For a bug, stop the job.")
        elif decision.finished_elsewhere:
            self._report(f"{outcome.description}, but its job has finished on other nodes.")
        elif decision.reason:
            self._report(f"{outcome.description}. Not restarting: {decision.reason}.")
            is_default = options.crash_loop_limit is None and not self._settings.unattended
            if decision.is_crash_loop and is_default and self._membership.history.has_trained:
                self._report("with --unattended, a job that has trained is retried for an hour, as an outage may end.")
        return decision

    # ------------------------------------------------------------ 7. save the last step

    def _save_jobs(self, *, is_canceled: bool = False) -> tuple[str, bool]:
        """See `Save`. It saves every job, once. Another Ctrl-C stops waiting."""
        if self._saved is not None:
            return self._saved
        interrupts, self._saved = self._signals.interrupts, ("", True)

        def check() -> None:
            if self._signals.interrupts > interrupts:
                raise KeyboardInterrupt
            if self._membership.has_handed_over:
                raise _HandedOver
            self._link.poll(self._membership)

        self._daemon.expedite()
        try:
            for job, epoch in sorted(self._jobs().items()):
                ranks = [rank for rank in self._record.ranks if rank.job == job]
                expected = ExpectedStep(
                    ranks,
                    is_canceled=is_canceled,
                    is_superseded=job in self._record.superseded,
                    is_required=self._options.has_durable_tier,
                )
                text, is_saved = jobs.save_last_step(
                    self._settings, job, epoch, expected=expected, report=self._report, check=check
                )
                self._membership.hand_over(check)  # The restart cancels the write, and may still be fetching.
                self._report(text)
                self._saved = (_for_report(text), is_saved) if self._saved[1] else self._saved
        except _HandedOver:
            self._report("the job has resumed on other nodes.")
        except KeyboardInterrupt:
            text = "interrupted before the last step was durable. `baftd list` shows what the daemon has saved."
            self._report(text)
            self._saved = text, False
        return self._saved

    # ------------------------------------------------------------ queries and notices

    def _report_summary(self) -> None:
        if self._auto_attach is not None:
            resumed = bool(self._record.epochs) or not self._record.attached
            for line in self._auto_attach.report().summary(resumed=resumed).splitlines():
                self._report(line)
        elif not self._record.attached:
            self._report("no process of the command attached to baftd on this node.")

    def _has_attached_nothing(self) -> bool:
        """Return whether a command under --auto-attach has run to its end without a job on this node or another."""
        if self._auto_attach is None or self._signals.termination is not None or NOT_ATTACHED in self._settings.accept:
            return False
        if self._record.attached or self._auto_attach.report().attached:
            return False
        assert self._options.job is not None
        is_known = self._membership.job_training_elsewhere() or jobs.has_finished(self._settings, self._options.job)
        return not (is_known or self._membership.history.has_trained)

    def _jobs(self) -> dict[str, int | None]:
        """Return the jobs of this run with their epochs. --job counts only if no trainer has reported."""
        if self._record.attached or self._options.job is None or self._auto_attach is not None:
            return dict(self._record.epochs)
        return {self._options.job: None}

    def _has_daemon_saved_all(self) -> bool:
        """Return whether this run was signaled, and its daemon has made the last steps durable before exiting."""
        saved = [read_last_step(self._settings, job, epoch) for job, epoch in self._jobs().items()]
        return self._signals.termination is not None and bool(saved) and all(saved)

    def _committed_steps(self) -> dict[str, int]:
        """Return the newest committed step of each job, waiting for a daemon that is being replaced."""
        deadline = time.monotonic() + self._settings.connect_timeout
        while True:
            try:
                return {job: jobs.committed_step(self._settings, job) for job in self._jobs()}
            except BaftError as error:
                if time.monotonic() >= deadline or self._signals.termination is not None:
                    self._report(f"cannot tell whether the attempt made progress: {error}")
                    return {}
            time.sleep(0.2)

    def _report_attachments(self, is_first: bool) -> None:
        """Report what the command has attached as, or that it has not attached."""
        expected, attached = self._options.job, self._record.attached
        if is_first and attached and expected is not None and expected not in attached:
            self._report(
                f"--job is {expected}, but the command attached as {', '.join(sorted(attached))}. The script's "
                f"name applies, and job {expected} is left alone."
            )
        report = self._auto_attach.report() if self._auto_attach is not None else AttachReport()
        for line in [*(f"checkpointing job {job}." for job in report.attached), *report.refused, *report.notes]:
            if line not in self._reported:
                self._reported.add(line)
                self._report(f"auto-attach: {line}")
        if time.monotonic() >= self._notice_at:
            self._notice_at = float("inf")
            if attached or report.refused:
                return
            if job := self._membership.job_training_elsewhere():
                self._report(f"job {job} is training on other nodes. This node waits as a spare.")
            else:
                self._report(
                    f"no trainer has attached in the first {ATTACH_NOTICE_DELAY:g} s. Until one does, no checkpoints "
                    "are saved."
                )
                if self._auto_attach is not None and not report.python_started:
                    self._report(report.summary())


def _for_report(text: str) -> str:
    """Return as much of a text as other nodes get."""
    return encodable(text[:4000])
