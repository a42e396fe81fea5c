"""Reports a session's progress to the `baftd run` that started this process, if any, and follows its work."""

from __future__ import annotations

import atexit
import os
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from baft_client.connection.refusal import record_usage_error
from baft_client.device import failure_report
from baft_client.process import _stack
from baft_client.process._device_watch import DeviceWatch
from baft_client.process._empty_loop import EmptyLoop
from baft_client.process._work_between_steps import SAMPLE_INTERVAL, ProgressWatch
from baft_client.process.exit_reason import current_error, describe_error
from baftd import errors
from baftd.supervision.rank_errors import quote_reports, without_stacks
from baftd.supervision.rank_file import (
    AUDITED_SUFFIX,
    DIRECTORY_VARIABLE,
    PROBES_MARKER,
    RankFile,
    RankFlag,
    RankIdentity,
    Reporting,
)
from baftd.supervision.rank_state import MAX_TRACEBACK, Phase, Probe, RankError, RankResult
from baftd.system.deadline import call_with_deadline
from baftd.system.fast_exit import exit_after_handlers, has_crashed
from baftd.telemetry import Logger, get_logger
from baftd.wire.messages.keepalive import Work

__all__ = ["RunReporter"]

PROBE_INTERVAL = 0.5
"""Seconds between checks for a probe."""
FLAG_TIMEOUT = 1.0
"""Seconds for which a hung run directory may delay the process."""
COUNT_INTERVAL = 64
"""Steps between two readings of the collective counts, each of which releases the GIL once per process group."""


class RunReporter:
    """Writes one session's rank file. Outside `baftd run`, it only collects what heartbeats report.

    Attributes:
        collective_counts: Returns the number of collectives entered in each process group. Any thread may call it.
        device: Adds the state of the rank's accelerator to a probe.
        was_audited: Whether an earlier attempt of the same `baftd run` passed its audits.
    """

    def __init__(self, identity: RankIdentity, reporting: Reporting = Reporting.STEPS) -> None:
        self.collective_counts: Callable[[], Mapping[str, int]] = dict
        self.device = DeviceWatch()
        self.was_audited = False
        self._counts_at_boundary: Mapping[str, int] = {}
        self._lines_at_boundary: tuple[int, ...] = ()
        self._boundaries = 0
        self._progress = ProgressWatch(lambda: self._training_thread)
        self._file: RankFile | None = None
        self._set_flag: Callable[[RankFlag], None] = lambda flag: None
        self._error_file: RankFile | None = None
        """Set while a failure would be the first, and not the result of SIGTERM."""
        self._phase = Phase.STARTING
        self._waits: list[None] = []
        """One item per open wait. Threads and signal handlers can share a list without a lock."""
        self._training_thread = threading.get_ident()
        self._closed = threading.Event()
        self._is_probed = False
        self._log = get_logger("client").bind(job=identity.job, rank=identity.rank)
        self.empty_loop = EmptyLoop(self._log)
        if directory := os.environ.get(DIRECTORY_VARIABLE):
            self._create_file(directory, identity, reporting)
        self._thread = threading.Thread(target=self._serve, args=(self._file,), name="baft-probe", daemon=True)
        self._thread.start()

    def _create_file(self, directory: str, identity: RankIdentity, reporting: Reporting) -> None:
        try:
            self._file = self._error_file = RankFile.create(Path(directory), identity, reporting)
        except OSError as error:  # for example on another host, to which a launcher copied the environment
            self._log.warning("run_unreachable", why=str(error), note="`baftd run` cannot watch this rank")
            return
        self._set_flag = partial(_set_flag, self._file, self._log)
        if os.environ.get("TORCHELASTIC_MAX_RESTARTS", "0") != "0":
            self._set_flag(RankFlag.RESTARTABLE)
        self.was_audited = Path(directory, f"{identity.job}{AUDITED_SUFFIX}").exists()
        atexit.register(self._report_crash)
        exit_after_handlers()
        self._is_probed = Path(directory, PROBES_MARKER).exists()

    def resumed(self, step: int, epoch: int) -> None:
        """Report the checkpoint that the rank is about to load."""
        self._training_thread = threading.get_ident()
        if self._file is not None:
            self._file.set_resumed(step, epoch)
            self._mark_boundary()

    def stepped(self, step: int) -> None:
        """Report a finished step."""
        self.empty_loop.resumed_step = 0
        self._progress.on_step()
        if self._file is not None:
            self._file.set_step(step)
            self._mark_boundary()

    def _mark_boundary(self) -> None:
        if self._is_probed and threading.get_ident() == self._training_thread:
            self._lines_at_boundary = _stack.line_numbers(_stack.walk(sys._getframe(1)))
            if self._boundaries < 3 or self._boundaries % COUNT_INTERVAL == 0:
                self._counts_at_boundary = self.collective_counts()
            self._boundaries += 1

    def set_phase(self, phase: Phase) -> None:
        """Report what the rank is doing."""
        self._phase = phase
        self._publish_phase()

    def _reported_phase(self) -> Phase:
        return Phase.WAITING if self._waits and self._phase <= Phase.TRAINING else self._phase

    def _publish_phase(self) -> None:
        written = None  # repeated if another thread has changed the phase meanwhile
        while (phase := self._reported_phase()) is not written and (file := self._file) is not None:
            file.set_phase(written := phase)

    def signaled(self) -> None:
        """Report that the process has received SIGTERM. Any thread may call this."""
        self._error_file = None
        self._set_flag(RankFlag.SIGNALED)

    def failed(self, reason: str = "") -> None:
        """Report that the current exception, or else `reason`, ends the session. Call this before any slow cleanup."""
        now, error = time.monotonic(), current_error()
        note = self.empty_loop.explain(error)
        if (file := self._take_error_file()) is None:
            return
        record_usage_error(error)
        what = f"left: {reason or 'no reason given'}" if error is None else f"raised {describe_error(error)}"
        trace = _format_traceback(error)
        if reports := failure_report.read_all():
            note = note or quote_reports(reports.values())
            trace = (trace + _format_reports(reports))[-MAX_TRACEBACK:]
        summary = without_stacks(f"rank {file.identity.rank} {what}")[: 500 - len(note)] + note
        self._write_error(file, RankError(now, summary, trace, is_of_baftd=_is_of_baftd(error)))

    def stopped(self, error: errors.NotResumable) -> None:
        """Report that `error` stops the job. A framework may wrap it in another before the session ends."""
        if (file := self._take_error_file()) is not None:
            summary = f"baftd has stopped the job. The error of rank {file.identity.rank} says what to change"
            trace = _format_traceback(error)
            self._write_error(file, RankError(time.monotonic(), summary, trace, is_not_resumable=True))

    def _take_error_file(self) -> RankFile | None:
        """Return the file for a failure, unless one has been reported, or this is a forked child."""
        file, self._error_file = self._error_file, None
        return file if file is not None and file.identity.pid == os.getpid() else None

    def _write_error(self, file: RankFile, record: RankError) -> None:
        try:
            call_with_deadline("rank error", partial(file.set_error, record), FLAG_TIMEOUT)
        except OSError as problem:
            self._log.warning("run_unreachable", why=str(problem), note="`baftd run` cannot keep the traceback")

    def ended(self, result: RankResult) -> bool:
        """Report what became of the last step, and return whether a `baftd run` knows. Call this before `close`."""
        if self._file is not None:
            try:
                call_with_deadline("rank result", partial(self._file.set_result, result), FLAG_TIMEOUT)
            except OSError as error:
                self._log.warning("run_unreachable", why=str(error), note="`baftd run` knows only this rank's step")
        return self._file is not None

    def audited(self, passed: bool) -> None:
        """Report the first audit that has passed, or has found an untracked write. Any thread may call this."""
        self._set_flag(RankFlag.PASSED_AUDIT if passed else RankFlag.FAILED_AUDIT)

    def is_waiting(self) -> bool:
        """Return whether the rank is paused or waits for the daemon. Any thread may call this."""
        return self._reported_phase() is Phase.WAITING

    def work(self) -> Work | None:
        """Return `Ping.work`. Any thread may call this."""
        return None if self.is_waiting() else self._progress.work

    def begin_wait(self) -> bool:
        """Report that no steps are to be expected until `end_wait`, which takes the result. Any thread may call it."""
        self._waits.append(None)
        self._publish_phase()
        return True

    def end_wait(self, began: bool) -> None:
        """Undo `begin_wait`."""
        if began:
            self._waits.pop()
            self._publish_phase()

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Report that no steps are to be expected during the block."""
        began = self.begin_wait()
        try:
            yield
        finally:
            self.end_wait(began)

    def close(self, phase: Phase) -> None:
        """Report how the session ended. Later calls have no effect."""
        self.set_phase(phase)
        file, self._file = self._file, None
        self._closed.set()
        self._thread.join(2 * PROBE_INTERVAL)
        if file is not None and not self._thread.is_alive():
            file.close()

    def abandon_in_child(self) -> None:
        """Stop reporting in a forked child."""
        file, self._file = self._file, None
        if file is not None:
            file.close()

    def _report_crash(self) -> None:
        if has_crashed():
            self.failed()
            self._set_flag(RankFlag.CRASHED)

    def _serve(self, file: RankFile | None) -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        has_warned = False
        while not self._closed.wait(SAMPLE_INTERVAL if self._progress.needs_sample else PROBE_INTERVAL):
            self._progress.poll(is_waiting=self.is_waiting())
            if file is not None and file.probe_requested:
                try:
                    file.answer_probe(self._probe())
                except OSError as error:
                    if not has_warned:
                        self._log.warning("run_unreachable", why=str(error), note="a hang probe was not answered")
                    has_warned = True

    def _probe(self) -> Probe:
        counts = self.collective_counts()
        frames = _stack.walk(self._progress.training_frame())
        stack, lines = _stack.describe(frames), _stack.line_numbers(frames)
        probe = Probe(stack, counts, self._counts_at_boundary, lines=lines, lines_at_boundary=self._lines_at_boundary)
        return self.device.complete(self._progress.complete(probe), frames)


def _is_of_baftd(error: BaseException | None) -> bool:
    has_waited_for_ranks = isinstance(error, errors.RankError) and error.is_timeout
    return isinstance(error, errors.BaftError) and not has_waited_for_ranks


def _format_traceback(error: BaseException | None) -> str:
    return "" if error is None else "".join(traceback.format_exception(error))[-MAX_TRACEBACK:]


def _format_reports(reports: Mapping[str, str]) -> str:
    return "".join(f"\nThe runtime of {device} has reported to baftd:\n{text}\n" for device, text in reports.items())


def _set_flag(file: RankFile, log: Logger, flag: RankFlag) -> None:
    try:
        if file.identity.pid == os.getpid():  # not in a forked child
            call_with_deadline(f"flag {flag}", partial(file.set_flag, flag), FLAG_TIMEOUT)
    except OSError as error:
        log.warning("run_unreachable", why=str(error), note=f"`baftd run` cannot see the flag {flag.name.lower()}")
