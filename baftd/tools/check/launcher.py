"""Run the user's command against a private daemon until its ranks stop, and kill it."""

from __future__ import annotations

import contextlib
import hashlib
import os
import signal
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import msgspec

from baftd.bootstrap import _baftd_hooks as hooks
from baftd.bootstrap._baftd_seed import SEED_VARIABLE
from baftd.errors import BaftError
from baftd.run.attempt import Attempt
from baftd.run.auto_attach import AutoAttach, with_bootstrap
from baftd.run.private_daemon import PrivateDaemon
from baftd.run.signals import signal_name
from baftd.settings import SETTINGS, Settings, format_duration, load_settings
from baftd.settings.isolation import CHECK_VARIABLE, ISOLATED_SETTINGS, write_isolation
from baftd.supervision.rank_file import DIRECTORY_VARIABLE
from baftd.tools.check.protocol import PLAN_FILE, RECORDS_SUFFIX, Plan, Record
from baftd.tools.check.trace import Trace
from baftd.wire.client import Connection
from baftd.wire.messages import StatusReply, StatusRequest

__all__ = ["INHERITED_SETTINGS", "OUTPUT_VARIABLE", "Command", "Launcher", "Run", "open_launcher"]

INHERITED_SETTINGS = ("shm_dir", "memory_limit", "memory_reserve", "deduplicate", "rendezvous_timeout")
"""The user's settings that apply to the private daemon. Trainers read theirs as usual."""

OUTPUT_VARIABLE = "BAFT_CHECK_OUTPUT"
"""Names a directory for the script's own files. Only a restart finds files there: those of the killed runs."""

_DAEMON_SETTINGS = {
    "node": "check",
    "interval": "1 step",
    "overhead_budget": "100 %",  # the layout must not depend on timing
    "durable_every": "1000 h",
    "durable_keep": "1",
    "divergence_check": "false",
}
_INCARNATION_VARIABLE = "BAFTD_INCARNATION"
_SUPERVISOR_VARIABLES = (
    DIRECTORY_VARIABLE, hooks.JOB_VARIABLE, hooks.DIRECTORY_VARIABLE, "NOTIFY_SOCKET", "BAFTD_UNATTENDED",
    "BAFTD_COMPILE_CACHE",
)  # fmt: skip
_OUTPUT_BYTES = 16 << 10
"""How much of the end of the command's output is kept."""
_KILL_TIMEOUT = 60.0
"""Seconds to wait for killed processes. A driver may need a while to release a device."""
_ORPHAN_GRACE = 5.0
"""Seconds between SIGTERM and SIGKILL for the command if the check itself is killed."""

_REAL_JOBS_INTERVAL = 5.0


@dataclass(frozen=True)
class Command:
    """The command to check, and where its progress goes."""

    arguments: Sequence[str]
    auto_attach_job: str | None
    """The job name for auto-attach, or None if the script attaches itself."""
    on_output: Callable[[bytes], None]
    on_progress: Callable[[int, int], None]
    """Receives the number of steps that the run has saved, and the number that it is expected to save."""
    on_warning: Callable[[str], None]
    seed: int | None = None
    """The seed for the global generators of the runs that start from the beginning."""


@dataclass(frozen=True)
class Run:
    """One execution of the command."""

    trace: Trace
    failure: str
    """How the command failed or timed out, as in "exited with status 1". Empty if it did neither."""
    output: str
    """The end of its stdout and stderr."""
    auto_attach: str
    """The summary of auto-attach, if that is used."""
    real_jobs: Sequence[str] = ()
    """The jobs that started on the user's own daemon before the command had saved a step."""


@contextlib.contextmanager
def open_launcher(command: Command, settings: Settings) -> Iterator[Launcher]:
    """Start a daemon with empty storage. All of it is removed afterwards. Call this on the main thread."""
    with contextlib.ExitStack() as cleanup:
        daemon = PrivateDaemon(cleanup, "check", settings.shm_dir, partial(_daemon_environment, settings))
        daemon.start()
        yield Launcher(command, daemon, settings.socket)
    if daemon.interrupted:  # after the last wait
        raise KeyboardInterrupt


def _daemon_environment(settings: Settings, work: Path, shm: Path) -> dict[str, str]:
    """Return an environment that sets every setting, so that no settings file has an effect."""
    values = {name: setting.default for name, setting in SETTINGS.items()}
    values |= {name: settings.shown(name) for name in INHERITED_SETTINGS} | _DAEMON_SETTINGS
    values |= {"shm_dir": shm, "run_dir": shm / "run", "state_dir": work / "state", "durable_dir": work / "durable"}
    (work / "durable").mkdir()
    inherited = {name: value for name, value in os.environ.items() if name not in _SUPERVISOR_VARIABLES}
    if paths := inherited.get("PYTHONPATH"):  # the daemon has another working directory
        inherited["PYTHONPATH"] = os.pathsep.join(map(os.path.abspath, paths.split(os.pathsep)))
    return inherited | {SETTINGS[name].variable: str(value) for name, value in values.items()}


class Launcher:
    """Runs the command. Each run finds the checkpoints of the earlier ones. Create it with `open_launcher`."""

    def __init__(self, command: Command, daemon: PrivateDaemon, real_socket: Path) -> None:
        self._real_jobs = _RealJobs(real_socket, command.on_warning)
        self._command = command
        self._daemon = daemon
        self._restarts = 0
        self._output_directory = daemon.directory / "output"
        self._output_directory.mkdir()
        job = command.auto_attach_job
        self._auto_attach = None if job is None else AutoAttach(job, daemon.directory / "auto-attach")

    def run(self, plan: Plan, expected_steps: int) -> Run:
        """Run the command until it stops as planned, exits, or saves no step for `plan.timeout`. Then kill it.

        Raises:
            CannotExecute: The program is missing or not executable.
            KeyboardInterrupt: A signal asked the check to exit.
        """
        directory = Path(tempfile.mkdtemp(prefix="run-", dir=self._daemon.directory))
        (directory / PLAN_FILE).write_bytes(msgspec.json.encode(plan))
        write_isolation(directory, load_settings(environ=self._daemon.environment, files=()))
        marker = {CHECK_VARIABLE: str(directory)}
        records = _RecordReader(directory)
        with contextlib.closing(_Output(self._command.on_output)) as output:
            attempt = Attempt(
                self._command.arguments, {**self._environment(), **marker}, directory=self._daemon.shm_directory,
                grace=_ORPHAN_GRACE, output=output.write_end, shim_variables=marker,
            )  # fmt: skip
            with contextlib.closing(attempt):
                try:
                    failure = self._watch(attempt, records, output, plan, expected_steps)
                finally:
                    _kill(attempt)
            output.read()
        if not records.trace.steps:
            self._real_jobs.poll(force=True)
        self._restarts += 1
        summary = "" if self._auto_attach is None else self._auto_attach.report().summary()
        return Run(records.trace, failure, output.tail.decode(errors="replace"), summary, self._real_jobs.started)

    def _environment(self) -> Mapping[str, str]:
        environment = {name: value for name, value in os.environ.items() if name not in _SUPERVISOR_VARIABLES}
        environment.setdefault("PYTHONUNBUFFERED", "1")  # SIGKILL would discard buffered output
        environment[OUTPUT_VARIABLE] = str(self._output_directory)
        # These keep any process away from real checkpoints, even one that does not know about the check.
        for variable in (SETTINGS[name].variable for name in ISOLATED_SETTINGS):
            environment[variable] = self._daemon.environment[variable]
        if self._restarts and (first := environment.get(_INCARNATION_VARIABLE)):
            environment[_INCARNATION_VARIABLE] = hashlib.sha256(f"{first}:{self._restarts}".encode()).hexdigest()[:32]
        # A real restart has no such seed. With one, a random split of the data would be repeated and go unnoticed.
        if self._command.seed is not None and not self._restarts:
            environment = with_bootstrap(environment) | {SEED_VARIABLE: str(self._command.seed)}
        return environment if self._auto_attach is None else self._auto_attach.environment(environment)

    def _watch(self, attempt: Attempt, records: _RecordReader, output: _Output, plan: Plan, expected: int) -> str:
        """Wait for the end of the run, and return how it failed, if it did."""
        trace, saved = records.trace, 0

        def has_ended() -> bool:
            return trace.is_waiting or attempt.is_over or bool(_describe_exit(attempt, trace))

        def has_progressed() -> bool:
            attempt.poll()  # first, so that the records of a process that has exited are complete
            output.read()
            records.read()
            if not trace.steps and not self._restarts:
                self._real_jobs.poll()
            return has_ended() or len(trace.steps) > saved

        self._command.on_progress(saved, expected)
        while self._daemon.wait(has_progressed, plan.timeout):
            saved = len(trace.steps)
            self._command.on_progress(saved, expected)
            if trace.is_waiting or (plan.max_steps is not None and saved > plan.max_steps):
                return ""
            if has_ended():
                return _describe_exit(attempt, trace)
        return f"saved no step for {format_duration(plan.timeout)} (see --timeout)"


def _describe_exit(attempt: Attempt, trace: Trace) -> str:
    """Describe the failure of the command, or of a rank that outlived its launcher, as under `msrun` without --join."""
    ranks = (each.pid for sessions in trace.attached.values() for each in sessions.values())
    status = next(filter(None, map(attempt.exits.get, (attempt.pid, *ranks))), 0)
    if status < 0:
        return f"was killed by {signal_name(-status)}"
    return f"exited with status {status}" if status else ""


def _kill(attempt: Attempt) -> None:
    """Send SIGKILL to all processes, launchers first so that they restart nothing, and wait until they are gone."""
    deadline = time.monotonic() + _KILL_TIMEOUT
    while (processes := attempt.processes()) or not attempt.is_over:
        if time.monotonic() > deadline:
            raise BaftError(
                f"processes of the command did not exit after SIGKILL: {[each.pid for each in processes]}.",
                hint="Check `dmesg` for errors of the device driver.",
            )
        for process in processes:
            process.send(signal.SIGKILL)
        time.sleep(0.02)


class _RecordReader:
    """Feeds the lines that the ranks append to their files into a trace."""

    def __init__(self, directory: Path) -> None:
        self.trace = Trace()
        self._directory = directory
        self._offsets: dict[Path, int] = {}
        self._decoder: msgspec.json.Decoder[Record] = msgspec.json.Decoder(Record)

    def read(self) -> None:
        for path in sorted(self._directory.glob(f"*{RECORDS_SUFFIX}")):
            offset = self._offsets.get(path, 0)
            with path.open("rb") as file:
                file.seek(offset)
                *lines, _incomplete = file.read().split(b"\n")
            self._offsets[path] = offset + sum(len(line) + 1 for line in lines)
            for line in lines:
                self.trace.add(self._decoder.decode(line))


class _Output:
    """A pipe for the command's output, of which only the end is kept."""

    def __init__(self, forward: Callable[[bytes], None]) -> None:
        self.tail = b""
        self._forward = forward
        self._read_end, self.write_end = os.pipe()
        os.set_blocking(self._read_end, False)

    def read(self) -> None:
        with contextlib.suppress(BlockingIOError):
            for _ in range(256):  # a command that never stops printing must not starve the caller
                data = os.read(self._read_end, 1 << 16)
                self._forward(data)
                self.tail = (self.tail + data)[-_OUTPUT_BYTES:]

    def close(self) -> None:
        os.close(self._read_end)
        os.close(self.write_end)


class _RealJobs:
    """Notices jobs that start on the user's own daemon, at `socket`, during a check. `warn` prints a message.

    A service that is already running, such as a Ray cluster, starts trainers with its own environment, so they escape
    the private daemon. Nothing ties them to the command, and someone else may have started the job, so it is only
    reported.
    """

    def __init__(self, socket: Path, warn: Callable[[str], None]) -> None:
        self.started: list[str] = []
        """The jobs that have new trainers or a new attempt."""
        self._socket, self._warn = socket, warn
        self._before = self._read()
        self._polled_at = time.monotonic()

    def poll(self, *, force: bool = False) -> None:
        """Update `started` if that is due, and warn once about each job."""
        if not force and time.monotonic() - self._polled_at < _REAL_JOBS_INTERVAL:
            return
        found, self._polled_at = self._read(), time.monotonic()
        if self._before is None:
            self._before = found
        elif found is not None:
            for job in sorted({job for job, _ in found - self._before}.difference(self.started)):
                self.started.append(job)
                self._warn(
                    f"job {job} has started on your real daemon. If this command started it, it is training with your "
                    "real checkpoints, and the check cannot stop it."
                )

    def _read(self) -> set[tuple[str, str]] | None:
        """Return each job's attempt and trainers, or None if the daemon does not answer. A check works without it."""
        try:
            if not self._socket.exists():
                return set()
            with Connection(self._socket, connect_timeout=0.5) as connection:
                reply = connection.request(StatusRequest(remains=True), 10.0)
        except (BaftError, OSError):
            return None
        if not isinstance(reply, StatusReply):
            return None
        return {
            *((job, f"epoch {one.epoch}") for job, one in reply.progress.items()),
            *((job.job, f"pid {client.pid}") for job in reply.jobs for client in job.clients),
        }
