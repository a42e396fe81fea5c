"""Start the daemon on this node and wait until it is ready.

The daemon runs in the background and logs to `baftd.log` in the run directory, unless --foreground
is given. If a daemon is already running, the command exits with 0, or with 5 if that daemon has
different settings.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import resource
import signal
import stat
import subprocess
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING

from baftd.cli.common.options import (
    ProgressLine,
    add_settings,
    connect,
    duration_argument,
    request_reply,
    resolve_settings,
)
from baftd.cli.common.render import print_line, print_stderr
from baftd.errors import Degraded, TryAgain, Unreachable, UsageError

if TYPE_CHECKING:
    from baftd.settings import Settings
    from baftd.wire.messages import StatusReply


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `baftd start`."""
    from baftd.settings import SETTINGS

    parser.add_argument("--foreground", action="store_true", help="run in the foreground and log to stderr")
    parser.add_argument("--detached", action="store_true", help=argparse.SUPPRESS)  # marks the background process
    parser.add_argument(
        "--wait",
        type=duration_argument,
        default="30 s",
        metavar="DURATION",
        help="how long to wait until the daemon is ready [30 s]",
    )
    add_settings(parser, [name for name, setting in SETTINGS.items() if setting.reader != "trainer"])


def run(arguments: argparse.Namespace) -> int:
    """Run the daemon in this process (--foreground), or spawn it and wait until it is ready."""
    settings = resolve_settings(arguments)
    if arguments.foreground:
        return _serve(settings, detached=arguments.detached)
    flags = _settings_flags(arguments)
    status = _query_daemon(settings, raise_if_hung=True)
    if status is not None:
        return _report_already_running(settings, status, flags)
    return _spawn(settings, flags, arguments.wait)


# ---------------------------------------------------------------- running the daemon


def _serve(settings: Settings, *, detached: bool) -> int:
    from baftd import telemetry

    os.umask(0o077)
    with contextlib.suppress(OSError):
        Path("/proc/self/comm").write_text("baftd")  # the name that `pgrep` and `top` show
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard != resource.RLIM_INFINITY and soft < hard:
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))  # each rank needs several descriptors
    telemetry.configure(
        level=settings.log_level, format=settings.log_format, path=_log_path(settings) if detached else None
    )
    if detached:
        os.chdir("/")  # do not keep a file system busy
        signal.signal(signal.SIGHUP, signal.SIG_IGN)  # keep running after the user logs out
    from baftd.daemon.service import run_daemon

    run_daemon(settings, detached=detached)
    return 0


def _log_path(settings: Settings) -> Path:
    return settings.run_dir / "baftd.log"


# ---------------------------------------------------------------- spawning the daemon


def _query_daemon(
    settings: Settings, *, raise_if_hung: bool = False, progress: ProgressLine | None = None
) -> StatusReply | None:
    """Return the status of the local daemon, or None if none responds.

    With `raise_if_hung`, raise `Unreachable` if a daemon holds the socket but does not respond, since no other daemon
    can start in that case.
    """
    from baftd.wire.messages import StatusReply, StatusRequest

    if not settings.socket.exists():
        return None
    with connect(settings, timeout=1.0) as connection:
        try:
            return request_reply(connection, StatusRequest(), StatusReply, timeout=5.0, progress=progress)
        except Unreachable:
            if raise_if_hung and not connection.daemon_absent:
                raise
            return None  # a stale socket, or a daemon that is still starting


def _report_already_running(settings: Settings, status: StatusReply, flags: list[str]) -> int:
    """Report that a daemon is already running, and warn about the settings `flags` that were not applied."""
    from baftd.settings import SETTINGS
    from baftd.settings.redis_url import redact_redis_url

    if status.ending:
        raise TryAgain(
            f"the daemon (pid {status.pid}) is stopping, and exits when {status.ending} is durable.",
            hint="Start a new daemon after it has exited, or stop it immediately with `baftd stop --force`.",
        )
    compared = {
        "node": (settings.node, status.node),
        "shm_dir": (str(settings.shm_dir), status.shm_dir),
        "durable_url" if settings.durable_url else "durable_dir": (settings.durable_place, status.durable_dir),
        "redis": (redact_redis_url(settings.redis), status.coordinator if "://" in status.coordinator else ""),
    }
    differences = [
        f"{name}={actual or 'off'} (requested: {requested or 'off'})"
        for name, (requested, actual) in compared.items()
        if requested != actual
    ]
    if differences:
        hint = "Run `baftd stop`, then start it again to apply the new settings."
        if status.durable_dir and not settings.durable_place:
            flag = "--durable-url" if "://" in status.durable_dir else "--durable-dir"
            hint += f" Pass {flag} {status.durable_dir} then, or the durable tier will be off."
        raise Degraded(
            f"baftd is already running on {status.node} (pid {status.pid}), but with {', '.join(differences)}.",
            hint=hint,
        )
    print_line(f"baftd is already running on {status.node} (pid {status.pid}).")
    in_effect = {SETTINGS[name].flag for name in ("run_dir", *compared)}
    names = [flag.partition("=")[0] for flag in flags]
    if ignored := [name for name in names if name not in in_effect]:
        print_stderr(
            f"ignored {', '.join(ignored)}: a running daemon keeps its settings. To change them, run `baftd stop`, "
            "then start it again."
        )
    return 0


def _settings_flags(arguments: argparse.Namespace) -> list[str]:
    """Return this command's settings flags, to pass on to the background process."""
    from baftd.settings import SETTINGS

    return [
        f"{setting.flag}={value}"
        for name, setting in SETTINGS.items()
        if (value := getattr(arguments, f"setting_{name}", None)) is not None
    ]


def _command() -> list[str]:
    """Return the command that runs this program again.

    The `baftd` script is preferred: modules in the working directory cannot shadow imports, and `ps` shows a clear
    name.
    """
    script = Path(sys.argv[0])
    if script.name == "baftd" and script.is_file():
        return [sys.executable, str(script.resolve())]
    return [sys.executable, "-m", "baftd.cli.main"]


def _spawn(settings: Settings, flags: list[str], wait: float) -> int:
    log = _log_path(settings)
    descriptor = _open_log(settings, log)
    try:
        begin = os.fstat(descriptor).st_size
        process = subprocess.Popen(
            [*_command(), "start", "--foreground", "--detached", *flags],
            stdin=subprocess.DEVNULL,
            stdout=descriptor,
            stderr=descriptor,
            start_new_session=True,
        )
    finally:
        os.close(descriptor)
    deadline = time.monotonic() + wait
    progress = ProgressLine()
    while True:
        status = _query_daemon(settings, progress=progress)
        progress.close()
        if status is not None and status.pid == process.pid:
            print_line(f"baftd is running on {status.node} (pid {status.pid}); log {log}, socket {settings.socket}.")
            durable = f"in {status.durable_dir}" if status.durable_dir else "off"
            print_line(f"Slots in {status.shm_dir}, durable tier {durable}.")
            if status.http_url:
                print_line(f"Web page at {status.http_url}, metrics at {status.http_url}metrics.")
            _warn_if_durable_unusable(settings)
            _warn_if_redis_unreachable(status)
            _warn_if_logout_unsafe(settings)
            process.returncode = 0  # the daemon outlives this process; prevent Popen's ResourceWarning
            return 0
        if process.poll() is not None:
            if status is not None:
                return _report_already_running(settings, status, flags)  # a concurrent `baftd start` won the race
            last_line = _last_log_line(log, begin)
            print_stderr(f"the daemon exited during startup (exit code {process.returncode}): {last_line}")
            print_stderr(f"its log is {log}.")
            return process.returncode if process.returncode > 0 else 1
        if time.monotonic() > deadline:
            process.returncode = 0
            raise TryAgain(
                f"the daemon (pid {process.pid}) did not respond within {wait:g} s and was left running. Last log "
                f"line: {_last_log_line(log, begin)}",
                hint=f"See {log}. Run `baftd status` to check whether it is ready.",
            )
        time.sleep(0.03)


def _warn_if_durable_unusable(settings: Settings) -> None:
    """Warn if the durable tier is unusable. The daemon still runs, but the user should know before the first crash."""
    from baftd.cli.doctor.host import check_durable_tier

    finding = check_durable_tier(settings)
    if finding.state == "fail":
        location = settings.durable_place
        reason = finding.text.rpartition(f"{location}: ")[2].rstrip(".")
        print_stderr(
            f"the durable tier in {location} cannot be used ({reason}). Until this is fixed, checkpoints stay in "
            f"memory, and a job whose only checkpoint is in that tier cannot start. Neither can a new job, unless it "
            f"calls resume(fresh=True). {finding.advice}".rstrip()
        )


def _warn_if_logout_unsafe(settings: Settings) -> None:
    """Warn if the daemon's files would not survive the user's logout."""
    from baftd.cli.doctor.host import check_login

    finding = check_login(settings.run_dir, settings.shm_dir)
    if finding is not None and finding.state != "ok":
        print_stderr(f"{finding.text}. {finding.advice}")


def _warn_if_redis_unreachable(status: StatusReply) -> None:
    """Warn if Redis is unreachable. Training continues without it, but no job can start."""
    if status.coordinator_away is not None:
        print_stderr(
            f"{status.coordinator} is unavailable ({status.coordinator_why}). Running jobs continue, but no job can "
            "start or resume until it is back. Run `baftd doctor` to diagnose it."
        )


def _open_log(settings: Settings, log: Path) -> int:
    """Open the log for appending. It must be a regular file that this user owns, and not a symlink."""
    from baftd.wire.credentials import prepare_run_dir

    prepare_run_dir(settings.run_dir)
    try:
        descriptor = os.open(log, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
    except OSError as error:
        raise UsageError(
            f"the log {log} cannot be opened: {error.strerror}.", hint="Choose another directory with --run-dir."
        ) from error
    found = os.fstat(descriptor)
    if not stat.S_ISREG(found.st_mode) or found.st_uid != os.geteuid():
        os.close(descriptor)
        raise UsageError(
            f"{log} is not a regular file owned by uid {os.geteuid()}.", hint="Choose another directory with --run-dir."
        )
    return descriptor


def _last_log_line(log: Path, begin: int) -> str:
    """Return the last error message logged after offset `begin`, or else the last line."""
    try:
        with log.open("rb") as stream:
            stream.seek(begin)
            lines = stream.read(1 << 20).decode(errors="replace").strip().splitlines()
    except OSError as error:
        return f"(the log cannot be read: {error.strerror})"
    errors = [line.removeprefix("baftd: ") for line in lines if line.startswith("baftd: ")]
    return (errors or lines or ["(the log is empty)"])[-1]
