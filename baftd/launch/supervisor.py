"""The attempts of one `baftd run`, and the restart between two of them, in order.

1. `_start` has the daemon prefetch the checkpoint, and starts the command.
2. The attempt runs until the command exits, or until `_judge` finds it broken or hung (`LivenessMonitor`).
3. `_end` terminates the remaining processes, which save their last step, and notifies the other nodes.
4. `_decide` asks the daemon what the attempt achieved, and restarts or stops (`RestartPolicy`).
5. `_wait` lets the delay pass and the old rank 0 exit (`RankZeroWait`). The next attempt then begins at 1.
6. After the last attempt, `_save_jobs` makes the newest step of each job durable, and checks it (`ExpectedStep`).

With `--nnodes`, `_run_as_member` waits for a node rank before 1, and for the other nodes before 4 (`Member`).

The classes in parentheses make the decisions, without I/O. This module gathers their input and acts on the result.
"""

from __future__ import annotations

import contextlib
import hashlib
import math
import signal
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

from baftd.errors import BaftError, Degraded
from baftd.launch import jobs
from baftd.launch._first_failure import FirstFailure
from baftd.launch._last_step import ExpectedStep
from baftd.launch._launchers import Assignment, configure
from baftd.launch._member import Member
from baftd.launch._run_record import RunRecord
from baftd.launch._torchrun_store import reopen_rendezvous
from baftd.launch._tracebacks import keep_traceback
from baftd.launch.attempt import Attempt, CannotExecute
from baftd.launch.auto_attach import AttachReport, AutoAttach
from baftd.launch.daemon_watch import DaemonWatch
from baftd.launch.hang_detection import diagnose, stalled_ranks
from baftd.launch.liveness import AskFailures, AskProgress, AskRanks, Broken, Hung, LivenessMonitor, NotStarted
from baftd.launch.monitor import AttemptMonitor, Outcome
from baftd.launch.private_directory import PrivateDirectory
from baftd.launch.restart_costs import RestartCostReporter
from baftd.launch.restart_policy import AttemptResult, RankZeroWait, Restart, RestartPolicy, Stop
from baftd.launch.signals import SignalInbox, signal_name
from baftd.launch.warm._exchange import RecipeExchange
from baftd.launch.warm.pool import WarmPool
from baftd.settings import Settings, format_duration
from baftd.supervision.rank_file import DIRECTORY_VARIABLE, RankDirectory
from baftd.supervision.rank_state import RankState
from baftd.wire.client import Connection
from baftd.wire.messages import HangReport
from baftd.wire.messages.supervision import HeadReply

__all__ = ["RESTART_VARIABLE", "RunOptions", "Supervisor"]

RESTART_VARIABLE = "BAFT_RESTART_COUNT"
_INCARNATION_VARIABLE = "BAFTD_INCARNATION"

HANG_STATUS = 124
"""The status of an attempt that hung or lost a rank, as for timeout(1)."""
EXIT_MARGIN = 10.0
"""Seconds that a process gets after SIGTERM in addition to `exit_wait`."""
TORCHRUN_GRACE = 30.0
"""Seconds after which torchrun kills its terminated workers by default."""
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
        member: This node's part in a run with `--nnodes`, or None. The caller closes it.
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
    ) -> None:
        self._warm = warm
        self._member = member
        self._recipes = RecipeExchange(warm, member, settings, options.job) if warm and member and options.job else None
        self._failure = FirstFailure()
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
        self._grace = settings.exit_wait + EXIT_MARGIN
        self._new_policy = partial(RestartPolicy, options.max_restarts, options.crash_loop_limit, options.restart_delay)
        self._policy = self._new_policy()
        self._record = RunRecord()
        self._heads: dict[str, HeadReply] = {}
        """How far each job had come in the cluster when that was last asked."""
        self._reported: set[str] = set()
        self._loss: str | None = None
        """The result of `_save_jobs` for the last attempt."""
        self._restart_costs = RestartCostReporter(settings, report, suggest_warm=warm is None)
        self._notice_at = time.monotonic() + ATTACH_NOTICE_DELAY

    def run(self) -> int:
        """Run the command, save its jobs and return the exit status for `baftd run`."""
        try:
            status = self._run_attempts() if self._member is None else self._run_as_member(self._member)
        except CannotExecute as error:
            self._report(str(error))
            if not self._record.epochs:
                return error.exit_code
            status = error.exit_code
        except (BaftError, OSError) as error:
            self._report(f"cannot continue to run the command: {error}")
            status = error.exit_code if self._member and isinstance(error, BaftError) else BaftError.exit_code
        self._restart_costs.flush()
        if self._member is not None and self._member.was_replaced:
            return status
        if self._auto_attach is not None:
            resumed = bool(self._record.epochs) or not self._record.attached
            for line in self._auto_attach.report().summary(resumed=resumed).splitlines():
                self._report(line)
        elif not self._record.attached:
            self._report("no process of the command attached to baftd on this node.")
        return (status or Degraded.exit_code) if self._save_jobs() else status

    def _run_attempts(self) -> int:
        initial = self._committed_steps()
        while True:
            heads, began = self._query_heads(), time.monotonic()
            outcome = self._run_attempt(self._policy.restarts)
            decision = self._decide(outcome, time.monotonic() - began, heads, initial)
            if isinstance(decision, Stop):
                return 0 if decision.finished_elsewhere else outcome.status
            self._wait(decision.delay)
            if self._signals.termination is not None:
                self._report(f"received {signal_name(self._signals.termination)}. Not restarting.")
                return outcome.status

    def _run_as_member(self, member: Member) -> int:
        initial, status = self._committed_steps(), None
        while (assignment := member.wait_for_rank(self._environment, self._on_idle)) is not None:
            assert member.roster is not None
            self._policy.restarts = member.roster.failures
            self._notice_at = time.monotonic() + ATTACH_NOTICE_DELAY
            outcome = self._run_attempt(member.roster.attempts - 1, assignment)
            if (roster := member.wait_for_conclusion(self._save_jobs)) is None:
                status = outcome.status
                break
            if roster.is_planned or member.was_replaced or member.node in roster.evicted:
                self._policy = self._new_policy()
                continue
            outcome = Outcome(outcome.status or HANG_STATUS, outcome.description)
            decision = self._decide(outcome, 0.0, {}, initial, is_excused=roster.is_excused)
            if isinstance(decision, Stop):
                if self._signals.termination is None:
                    member.quit(decision.reason)
                return roster.status
            self._wait(decision.delay)
        if member.result is None:
            return 128 + (self._signals.termination or 0) if status is None else status
        status, reason = member.result
        if (status and not self._loss) or member.was_replaced:
            self._report(f"job {self._options.job} has {f'stopped: {reason}' if status else 'finished'}.")
        return status

    def _on_idle(self) -> None:
        """Park the command's processes while this node is a spare."""
        if self._recipes is not None:
            self._recipes.on_idle(partial(self._command, 0, Assignment(0, 1, "", 0, "")))

    def _run_attempt(self, restarts: int, assignment: Assignment | None = None) -> Outcome:
        liveness = LivenessMonitor(self._options.hang_timeout, self._options.start_timeout, self._grace)
        failure = self._failure = FirstFailure()
        with self._start(restarts, assignment) as monitor:
            outcome = monitor.wait(partial(self._judge, liveness, monitor))
            failure.observe(time.monotonic(), ranks := monitor.read_ranks())
            if outcome.status and not monitor.has_verdict:
                failure.on_exit(time.monotonic(), outcome.description)
            if self._member is not None:
                steps = max([0, *(rank.step - rank.resumed_step for rank in ranks)])
                self._member.on_outcome(outcome.status, steps, failure.at, failure.summary or outcome.description)
            self._end(monitor, outcome)
        if outcome.status:
            keep_traceback(self._settings.run_dir, failure.errors, outcome.log, self._report)
        return outcome

    # ------------------------------------------------------------ 1. start the command

    @contextlib.contextmanager
    def _start(self, restarts: int, assignment: Assignment | None) -> Iterator[AttemptMonitor]:
        options = self._options
        for job in self._expected_jobs():
            jobs.request_prefetch(self._settings, job)
        self._record.begin_attempt()
        self._loss = None
        directory = self._directory.path()
        probes = options.hang_timeout is not None or options.start_timeout is not None
        name = f"attempt-{restarts if assignment is None else assignment.attempt_id}"
        ranks = RankDirectory(self._directory.next_attempt(name), probes=probes, audited=self._record.audited)
        command, environment, ignored = self._command(restarts, assignment)
        environment[DIRECTORY_VARIABLE] = str(ranks.path)
        if restarts and assignment is None and reopen_rendezvous(command, environment):
            self._report("reopened torchrun's rendezvous, which a failed attempt had closed.")
        self._signals.discard()
        start = Attempt if self._warm is None else self._warm.start
        attempt = start(command, environment, directory=directory, grace=self._grace, ignored_signals=ignored)
        with contextlib.closing(attempt), contextlib.closing(ranks):
            yield AttemptMonitor(
                attempt, ranks, self._signals, grace=self._grace, report=self._report, on_ranks=self._on_ranks,
                release=partial(jobs.announce_restart, self._settings),
            )  # fmt: skip

    def _command(self, restarts: int, assignment: Assignment | None) -> tuple[Sequence[str], dict[str, str], list[int]]:
        """Return the arguments, the environment and the ignored signals of an attempt."""
        environment = {**self._environment, RESTART_VARIABLE: str(restarts), "BAFT_RUN_STARTED": str(self._started)}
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
            command, environment = configure(self._options.command, environment, assignment)
        save_signal = self._signals.save_signal  # it would kill launchers and spawned data loaders
        return command, environment, [] if save_signal is None else [save_signal]

    # ------------------------------------------------------------ 2. watch the ranks

    def _on_ranks(self, ranks: Sequence[RankState]) -> None:
        is_first = not self._record.attached
        self._record.observe(ranks)
        self._restart_costs.observe(ranks)
        if self._warm is not None:
            self._warm.is_catching_up = self._record.is_catching_up
            self._warm.note_trainers(rank.pid for rank in ranks)
        if self._recipes is not None:
            self._recipes.on_training()
        self._report_attachments(is_first)

    def _judge(self, liveness: LivenessMonitor, monitor: AttemptMonitor, ranks: Sequence[RankState]) -> Outcome | None:
        """Answer the questions of `liveness`, and return an outcome if its verdict ends the attempt."""
        self._failure.observe(time.monotonic(), ranks)
        if self._member is not None:
            if (outcome := self._follow_roster(self._member, ranks)) is not None:
                return outcome
            liveness.on_lost_members(self._member.lost_members())
        result = liveness.observe(time.monotonic(), ranks)
        if isinstance(result, AskFailures | AskRanks | AskProgress):
            if isinstance(result, AskFailures):
                failures = jobs.query_failures(self._settings, result)
                liveness.on_failures(time.monotonic(), result, failures)
            elif isinstance(result, AskRanks):
                liveness.on_ranks(result, jobs.query_remote_ranks(self._settings, result.members))
            else:
                liveness.on_progress(self._has_advanced(self._heads))
            result = liveness.observe(time.monotonic(), monitor.read_ranks())  # a step may have finished meanwhile
        if self._signals.termination is not None or not isinstance(result, Broken | Hung | NotStarted):
            return None
        if isinstance(result, NotStarted):
            timeout = format_duration(result.timeout)
            return Outcome(HANG_STATUS, f"no trainer attached within {timeout}, so the command was terminated")
        if isinstance(result, Broken) and not result.members:
            return Outcome(HANG_STATUS, f"{result.reason}, so the command was terminated")
        members, job = result.members, result.members[0].job
        if isinstance(result, Broken):
            self._report(f"job {job} has stopped making steps, and {result.reason}.")
            jobs.announce_end(self._settings, members, result.rank)
            return Outcome(HANG_STATUS, f"job {job} could not continue and was terminated")
        probes = monitor.probe(members)
        self._failure.on_hang(time.monotonic(), stalled_ranks(members, probes))
        conclusion, *places = diagnose(members, probes, result.remote)
        step = "a step for" if any(rank.step > rank.resumed_step for rank in members) else "its first step within"
        self._report(f"job {job} has not finished {step} {format_duration(result.timeout)}; {conclusion}")
        for line in places:
            self._report(line)
        return Outcome(HANG_STATUS, f"job {job} hung and was terminated")

    def _follow_roster(self, member: Member, ranks: Sequence[RankState]) -> Outcome | None:
        """Return an outcome if another node or a drain has ended the attempt."""
        job, epoch = max(((one.job, one.epoch) for one in ranks if one.epoch and one.is_attached), default=("", 0))
        if (interruption := member.interruption(job, epoch)) is None:
            return None
        cause, is_planned = interruption
        if not is_planned:  # otherwise all ranks are alive, and save their last step together
            self._announce_end()
        return Outcome(128 + signal.SIGTERM, f"the command was terminated because {cause}")

    # ------------------------------------------------------------ 3. end the attempt

    def _end(self, monitor: AttemptMonitor, outcome: Outcome) -> None:
        monitor.terminate()
        if outcome.status or self._signals.termination is not None:
            self._announce_end()
        if outcome.status == HANG_STATUS:  # its ranks may have saved and exited as if they were preempted
            try:
                with Connection(self._settings.socket, connect_timeout=1.0) as connection:
                    for job, epoch in self._record.epochs.items():
                        connection.request(HangReport(job=job, epoch=epoch), 10.0)
            except BaftError as error:
                self._report(f"the daemon's metrics will not show this hang as a failure: {error}")

    def _announce_end(self) -> None:
        for rank in self._record.abandoned():
            jobs.announce_end(self._settings, [rank], rank.rank)

    # ------------------------------------------------------------ 4. restart or stop

    def _decide(
        self,
        outcome: Outcome,
        duration: float,
        heads: Mapping[str, HeadReply],
        initial: Mapping[str, int],
        *,
        is_excused: bool = False,
    ) -> Restart | Stop:
        """Consult the policy and report its decision. `heads` precede the attempt, and `initial` steps the run."""
        options, record, terminated = self._options, self._record, self._signals.termination is not None
        has_failed = bool(outcome.status) and not terminated
        advanced = has_failed and not record.resumed and self._has_advanced(heads)  # only a spare needs these queries
        unfinished = [job for job, head in self._heads.items() if not head.finished]
        is_over = advanced and all(jobs.has_finished(self._settings, job) for job in unfinished)
        committed = self._committed_steps() if has_failed else {}
        committed |= record.finished  # the daemon no longer lists these
        result = AttemptResult(
            outcome.status, terminated, record.resumed, committed, record.finished, duration=duration,
            initial=None if record.attached else initial, advanced_in_cluster=advanced, finished_in_cluster=is_over,
            is_excused=is_excused,
        )  # fmt: skip
        decision = self._policy.decide(result)
        if isinstance(decision, Restart):
            if self._warm is not None:
                self._warm.note_failures(
                    self._policy.failures, options.crash_loop_limit, attached=bool(record.attached)
                )
            limit = "" if options.max_restarts is None else f" of {options.max_restarts}"
            when = f"in {format_duration(decision.delay)}" if decision.delay else "now"
            self._report(f"{outcome.description}. Restart {decision.number}{limit} {when}.")
        elif decision.finished_elsewhere:
            self._report(f"{outcome.description}, but its job has finished on other nodes.")
        elif decision.reason:
            self._report(f"{outcome.description}. Not restarting: {decision.reason}.")
        return decision

    # ------------------------------------------------------------ 5. wait for the restart

    def _wait(self, delay: float) -> None:
        restart_at, announced = time.monotonic() + delay, False
        ranks = self._record.ranks if self._member is None else ()  # with --nnodes, each attempt has a new port
        wait = RankZeroWait(ranks, time.monotonic() + self._settings.rendezvous_timeout)
        while wait.members and self._signals.termination is None:
            node = wait.awaited_node(time.monotonic(), jobs.query_remote_ranks(self._settings, wait.members))
            if node is None:
                break
            if not announced:
                announced = True
                self._report(f"waiting for the attempt to end on node {node}, which has rank 0.")
            time.sleep(0.2)
        if wait.members and self._warm is not None:
            restart_at = max(restart_at, time.monotonic() + LAUNCHER_EXIT_TIME)
        while self._signals.termination is None and time.monotonic() < restart_at:
            time.sleep(0.05)

    # ------------------------------------------------------------ 6. save the last step

    def _save_jobs(self) -> str:
        """Make the last step of every job durable, once. Return what is lost, or "". Another Ctrl-C stops waiting."""
        if self._loss is not None:
            return self._loss
        interrupts, self._loss = self._signals.interrupts, ""

        def check() -> None:
            if self._signals.interrupts > interrupts:
                raise KeyboardInterrupt

        self._daemon.expedite()
        try:
            for job, epoch in sorted(self._jobs().items()):
                expected = ExpectedStep(rank for rank in self._record.ranks if rank.job == job)
                text, is_saved = jobs.save_last_step(
                    self._settings, job, epoch, expected=expected, report=self._report, check=check
                )
                self._report(text)
                self._loss = self._loss if is_saved else text
        except KeyboardInterrupt:
            self._loss = "interrupted before the last step was durable. `baftd list` shows what the daemon has saved."
            self._report(self._loss)
        return self._loss

    # ------------------------------------------------------------ queries and notices

    def _expected_jobs(self) -> list[str]:
        return sorted(self._record.attached or filter(None, [self._options.job]))

    def _query_heads(self) -> Mapping[str, HeadReply]:
        """Return how far each job has come in the cluster. If the daemon cannot tell, its previous answer stands."""
        heads = {job: jobs.query_head(self._settings, job) or self._heads.get(job) for job in self._expected_jobs()}
        self._heads = {job: head for job, head in heads.items() if head is not None}
        return self._heads

    def _has_advanced(self, since: Mapping[str, HeadReply]) -> bool:
        """Return whether a job of this run has committed or finished on any node since those heads."""
        return any(head != since.get(job, head) for job, head in self._query_heads().items())

    def _jobs(self) -> dict[str, int | None]:
        """Return the jobs of this run with their epochs. --job counts only if no trainer has reported."""
        if self._record.attached or self._options.job is None or self._auto_attach is not None:
            return dict(self._record.epochs)
        return {self._options.job: None}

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
            if self._member is None and (
                elsewhere := [
                    job for job, head in self._heads.items() if jobs.query_head(self._settings, job) not in (None, head)
                ]
            ):
                self._report(f"job {elsewhere[0]} is training on other nodes. This node waits as a spare.")
            else:
                self._report(
                    f"no trainer has attached in the first {ATTACH_NOTICE_DELAY:g} s. Until one does, no checkpoints "
                    "are saved and no hang is detected."
                )
                if self._auto_attach is not None and not report.python_started:
                    self._report(report.summary())
