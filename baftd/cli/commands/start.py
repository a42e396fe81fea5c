"""Start the daemon on this node and wait until it is ready.

The daemon runs in the background, logs to `baftd.log` in the run directory and comes back if it
dies, unless --foreground is given. If a daemon is already running, the command exits with 0, or
with 5 if that daemon has different settings.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import resource
import signal
from pathlib import Path
from typing import TYPE_CHECKING

from baftd.cli.common.options import (
    add_settings,
    duration_argument,
    environment_with_flags,
    resolve_settings,
    settings_flags,
)
from baftd.cli.common.progress_display import ProgressLine
from baftd.cli.common.render import print_line, print_stderr
from baftd.errors import TryAgain
from baftd.run.daemon import PLACEMENT_SETTINGS, DaemonExited, check_placement, log_path, query_daemon, spawn_daemon
from baftd.settings import SETTINGS, Settings

if TYPE_CHECKING:
    from baftd.wire.messages import StatusReply


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `baftd start`."""
    parser.add_argument("--foreground", action="store_true", help="run in the foreground and log to stderr")
    parser.add_argument("--detached", action="store_true", help=argparse.SUPPRESS)  # marks the background process
    parser.add_argument(
        "--wait",
        type=duration_argument,
        default="30 s",
        metavar="DURATION",
        help="how long to wait until the daemon is ready [30 s]",
    )
    add_settings(parser, [name for name, setting in SETTINGS.items() if setting.reader in ("daemon", "both")])


def run(arguments: argparse.Namespace) -> int:
    """Run the daemon in this process (--foreground), or spawn it and wait until it is ready."""
    settings = resolve_settings(arguments)
    if arguments.foreground:
        return _serve(settings, detached=arguments.detached)
    with contextlib.closing(ProgressLine()) as progress:
        status = query_daemon(settings, raise_if_hung=True, on_silence=progress.show_waiting)
    if status is not None:
        return _report_already_running(settings, status, arguments)
    return _spawn(settings, arguments)


# ---------------------------------------------------------------- running the daemon


def _serve(settings: Settings, *, detached: bool) -> int:
    os.umask(0o077)
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard != resource.RLIM_INFINITY and soft < hard:
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))  # each rank needs several descriptors
    if detached:
        _serve_detached(settings)
        return 0
    _set_up_process(settings, detached=False)
    from baftd.daemon.service import run_daemon

    run_daemon(settings)
    return 0


def _serve_detached(settings: Settings) -> None:
    os.chdir("/")  # do not keep a file system busy
    signal.signal(signal.SIGHUP, signal.SIG_IGN)  # keep running after the user logs out
    for number in (signal.SIGUSR1, signal.SIGUSR2, signal.SIGXCPU):
        signal.signal(number, signal.SIG_IGN)  # schedulers send their warning to every process of a job
    from baftd.daemon.service import ServiceHooks, run_daemon
    from baftd.run.reviver import Reviver
    from baftd.telemetry import get_logger

    def serve() -> None:
        _set_up_process(settings, detached=True)
        if reviver.deaths:
            get_logger("daemon").warning("revived", deaths=reviver.deaths)
        run_daemon(settings, ServiceHooks(on_ready=reviver.arm, on_stop_request=reviver.dismiss), detached=True)

    def report_crash_loop() -> None:
        _set_up_process(settings, detached=True)
        hint = "Fix the cause that this log or `dmesg` shows, and run `baftd start`."
        get_logger("daemon").error("not_revived", deaths=reviver.deaths, hint=hint)

    reviver = Reviver(settings.socket.with_suffix(".lock"), report_crash_loop)
    reviver.run(serve)


def _set_up_process(settings: Settings, *, detached: bool) -> None:
    """Name the process and start its log, which has a thread."""
    from baftd import telemetry

    with contextlib.suppress(OSError):
        Path("/proc/self/comm").write_text("baftd")  # the name that `pgrep` and `top` show
    path = log_path(settings) if detached else None
    is_interactive = not detached and os.isatty(2) and settings.origin("log_format") == "default"
    log_format = "text" if is_interactive else settings.log_format
    telemetry.configure(level=settings.log_level, format=log_format, path=path, background=True)


# ---------------------------------------------------------------- spawning the daemon


def _report_already_running(settings: Settings, status: StatusReply, arguments: argparse.Namespace) -> int:
    """Report that a daemon is already running, and warn about the settings flags that were not applied."""
    if status.ending:
        raise TryAgain(
            f"the daemon (pid {status.pid}) is stopping, and exits when {status.ending} is durable.",
            hint="Start a new daemon after it has exited, or stop it immediately with `baftd stop --force`.",
        )
    check_placement(settings, status)
    print_line(f"baftd is already running on {status.node} (pid {status.pid}).")
    in_effect = {SETTINGS[name].flag for name in ("run_dir", *PLACEMENT_SETTINGS)}
    names = [SETTINGS[name].flag for name in settings_flags(arguments)]
    if ignored := [name for name in names if name not in in_effect]:
        print_stderr(
            f"ignored {', '.join(ignored)}: a running daemon keeps its settings. To change them, run `baftd stop`, "
            "then start it again."
        )
    return 0


def _spawn(settings: Settings, arguments: argparse.Namespace) -> int:
    from baftd.cli.doctor.startup import warn_about_new_daemon

    try:
        with contextlib.closing(ProgressLine()) as progress:
            status, started = spawn_daemon(
                settings, environment_with_flags(arguments), arguments.wait, on_silence=progress.show_waiting
            )
    except DaemonExited as error:
        print_stderr(str(error))
        print_stderr(f"its log is {error.log}.")
        return error.exit_code
    if not started:
        return _report_already_running(settings, status, arguments)
    log = log_path(settings)
    print_line(f"baftd is running on {status.node} (pid {status.pid}); log {log}, socket {settings.socket}.")
    durable = f"in {status.durable_dir}" if status.durable_dir else "off"
    print_line(f"Slots in {status.shm_dir}, durable tier {durable}.")
    if status.http_url:
        print_line(f"Web page at {status.http_url}, metrics at {status.http_url}metrics.")
    warn_about_new_daemon(settings, status)
    return 0
