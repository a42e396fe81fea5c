"""Stop the daemon on this node and wait until it has exited.

Durable writes in progress are completed first, unless --force is given. Slots stay in shared
memory. Training continues without snapshots until a daemon is started again. If the daemon has
another protocol than this version and still serves trainers, the command exits with 75 instead.
"""

from __future__ import annotations

import argparse
import contextlib
import time
from typing import TYPE_CHECKING

from baftd import __version__
from baftd.cli.common.interrupt import on_interrupt
from baftd.cli.common.options import (
    FixedTimeout,
    add_settings,
    connect,
    duration_argument,
    resolve_settings,
)
from baftd.cli.common.progress_display import ProgressLine
from baftd.cli.common.render import print_line, print_stderr
from baftd.errors import TryAgain, Unreachable
from baftd.protocol import PROTOCOL
from baftd.text.display import format_trainers

if TYPE_CHECKING:
    from pathlib import Path

    from baftd.memory.processes import ProcessHandle
    from baftd.wire.stopping import StopClient, StopStatus

_EXIT_TIMEOUT = 3.0
"""Seconds to wait for the process to exit after the daemon has removed its socket."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `baftd stop`."""
    parser.add_argument(
        "--force",
        action="store_true",
        help="do not wait for durable writes in progress, or for trainers of another protocol to end",
    )
    parser.add_argument(
        "--timeout",
        action=FixedTimeout,
        type=duration_argument,
        default="2 min",
        metavar="DURATION",
        help="how long to wait for the daemon to exit [until its writes have ended, plus 2 min]",
    )
    parser.set_defaults(follows_progress=True)  # The daemon abandons stalled writes itself.
    add_settings(parser, ["run_dir"])


def run(arguments: argparse.Namespace) -> int:
    """Ask the daemon to stop and wait for it to exit."""
    from baftd.run.reviver import cancel_revival
    from baftd.wire.stopping import StopClient

    settings = resolve_settings(arguments)
    with contextlib.ExitStack() as stack:
        connection = stack.enter_context(connect(settings))
        daemon = StopClient(connection)
        try:
            with contextlib.closing(ProgressLine()) as line:
                status = daemon.status(10, on_silence=line.show_waiting)
        except Unreachable:
            if not connection.daemon_absent:
                raise
            cancel_revival(settings.socket.with_suffix(".lock"))
            print_line(f"baftd is not running in {settings.run_dir}.")
            return 0
        if not arguments.force:
            _check_no_trainer_is_stranded(daemon, status.version)
        process = _open_process(connection.daemon_pid)  # `status.pid` may belong to another PID namespace
        if process is not None:
            stack.callback(process.close)
        progress = ProgressLine()
        stack.callback(progress.close)
        statuses = [status]
        with on_interrupt(
            f"The daemon (pid {status.pid}) is still stopping; `baftd stop --force` stops it immediately. "
            "Once it has exited, `baftd start` starts it again."
        ):
            is_blocked = _stop_and_wait(arguments, settings.socket, daemon, process, statuses, progress)
    for job in statuses[-1].jobs:
        if job.durable_failure:
            durable = job.committed.get("durable", 0)
            print_stderr(
                f"job {job.job} is at step {job.highest_step}, but durable only up to step {durable}: later steps "
                f"exist only in memory and are lost on reboot. {job.durable_failure}"
            )
    note = "; its process is still releasing memory, or is blocked on a file system" if is_blocked else ""
    print_line(f"baftd (pid {status.pid}) has stopped{note}.")
    return 0


def _check_no_trainer_is_stranded(daemon: StopClient, version: str) -> None:
    """Raise `TryAgain` if the daemon has trainers that the next one, of this version, could not serve."""
    if daemon.protocol != PROTOCOL and (pids := daemon.live_trainers(timeout=60)):
        raise TryAgain(
            f"the daemon runs baftd {version} (protocol {daemon.protocol}), and baftd {__version__} (protocol "
            f"{PROTOCOL}) could not save its trainers: {format_trainers(pids)}. It was left running.",
            hint=f"First end each job, which saves its last step. Under `baftd run`, use that version's `baftd cancel "
            f"--job {min(pids)}`, or send SIGTERM to `baftd run` itself. Otherwise, send it to the trainers. "
            "`baftd stop --force` stops the daemon anyway, and they train on without checkpoints.",
        )


def _stop_and_wait(
    arguments: argparse.Namespace,
    socket: Path,
    daemon: StopClient,
    process: ProcessHandle | None,
    statuses: list[StopStatus],
    progress: ProgressLine,
) -> bool:
    """Ask the daemon to stop, and show what it is waiting for. Status replies are appended to `statuses`.

    Returns:
        True if the daemon has shut down but its process is still blocked in the kernel.

    Raises:
        TryAgain: The daemon is still running after --timeout.
    """
    began = time.monotonic()
    deadline = began + arguments.timeout
    acknowledged, next_poll, socket_removed_at = False, 0.0, 0.0
    announced = ""

    def ending() -> str:
        nonlocal deadline
        with contextlib.suppress(Unreachable):
            statuses.append(daemon.status(1.0))
            if arguments.follows_progress and (statuses[-1].ending or statuses[-1].ending_total):
                deadline = time.monotonic() + arguments.timeout
        return statuses[-1].ending

    # A supervisor may start the next daemon at once, so its files must not be taken for this daemon's.
    files = (socket, socket.with_suffix(".lock"))
    socket_stamp, lock_stamp = map(_stamp, files)

    def is_listening() -> bool:
        return socket_stamp is not None and _stamp(socket) == socket_stamp

    def is_running() -> bool:
        if process is not None:
            return process.alive()
        return socket_stamp is not None and _stamp(files[1]) == lock_stamp  # the daemon empties this file last

    while is_listening() or is_running():
        now = time.monotonic()
        socket_removed_at = 0.0 if is_listening() else socket_removed_at or now
        if socket_removed_at and now - socket_removed_at > _EXIT_TIMEOUT:
            return True
        if now > deadline:
            raise _timeout_error(arguments, deadline - began, statuses[0].pid, daemon.connection.daemon_pid, ending())
        if not acknowledged and not socket_removed_at:
            # The daemon may exit before it sends the reply, which is just as good.
            with contextlib.suppress(Unreachable):
                daemon.stop(1.0, force=arguments.force)
                acknowledged, next_poll = True, time.monotonic() + 0.5
        elif now > next_poll and not arguments.force and not socket_removed_at:
            if pending := ending():
                if pending != announced:
                    progress.close()
                    print_stderr(f"waiting until {pending} is durable; `baftd stop --force` stops without waiting")
                    announced = pending
                if total := statuses[-1].ending_total:
                    progress.show("writing", statuses[-1].ending_done, total, unit="bytes")
            next_poll = time.monotonic() + 0.5
        else:
            time.sleep(0.02)
    return False


def _stamp(path: Path) -> tuple[int, int, int] | None:
    """Return a value that changes when the file is replaced or modified, or None if it does not exist."""
    try:
        found = path.stat()
    except FileNotFoundError:
        return None
    return found.st_ino, found.st_mtime_ns, found.st_size


def _timeout_error(arguments: argparse.Namespace, waited: float, pid: int, local_pid: int, ending: str) -> TryAgain:
    message = f"the daemon (pid {pid}) is still running {waited:g} s after the stop request."
    if ending and not arguments.force:
        return TryAgain(message, hint=f"It exits when {ending} is durable. Wait, or run `baftd stop --force`.")
    kill = f"run `kill -9 {local_pid}`" if local_pid else "kill its container"
    return TryAgain(message, hint=f"Wait, or {kill}. In-memory checkpoints are kept for the next daemon.")


def _open_process(pid: int) -> ProcessHandle | None:
    """Return a handle to the daemon's process, or None if it has exited or cannot be opened (then watch the socket)."""
    from baftd.memory.processes import ProcessHandle
    from baftd.system.procfs import start_time

    start = start_time(pid)
    try:
        return ProcessHandle.open(pid, start) if start is not None else None
    except OSError:
        return None
