"""End the daemon of this node and wait until it has gone.

Running durable writes are finished first (--force: they are abandoned). Slots stay in shared memory, training goes on
without snapshots until a daemon runs again.
"""

from __future__ import annotations

import argparse
import contextlib
import time
from typing import TYPE_CHECKING

from baftd.cli.common.options import ProgressLine, add_settings, ask, connect, positive, settings_of
from baftd.cli.common.render import complain, say
from baftd.errors import TryAgain, Unreachable

if TYPE_CHECKING:
    from pathlib import Path

    from baftd.memory.processes import ProcessHandle
    from baftd.wire.client import Connection
    from baftd.wire.messages import StatusReply

_HELD = 3.0
"""Seconds for the process to go when the daemon has closed everything."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Arguments of `baftd stop`."""
    parser.add_argument("--force", action="store_true", help="do not wait for running durable writes")
    parser.add_argument(
        "--timeout", type=positive, default="2 min", metavar="DURATION", help="how long to wait for the end [2 min]"
    )
    add_settings(parser, ["run_dir"])


def run(arguments: argparse.Namespace) -> int:
    """Ask, then wait."""
    from baftd.wire.messages import StatusReply, StatusRequest

    settings = settings_of(arguments)
    with contextlib.ExitStack() as stack:
        connection = stack.enter_context(connect(settings))
        try:
            status = ask(connection, StatusRequest(), StatusReply, timeout=10)
        except Unreachable:
            if not connection.nobody:
                raise
            say(f"baftd does not run in {settings.run_dir}.")
            return 0
        process = _held(status.pid)
        if process is not None:
            stack.callback(process.close)
        progress = ProgressLine()
        stack.callback(progress.close)
        seen = [status]
        try:
            held = _wait(arguments, settings.socket, connection, process, seen, progress)
        except KeyboardInterrupt:
            progress.close()
            complain(f"the daemon (pid {status.pid}) was told to end and will; `baftd stop --force` ends it at once.")
            raise
    for job in seen[-1].jobs:
        if job.durable_failure:
            durable = job.committed.get("durable", 0)
            complain(
                f"job {job.job} is at step {job.highest_step}, and durable up to step {durable}: "
                f"the rest lies in memory, which a reboot loses. {job.durable_failure}"
            )
    say(f"baftd (pid {status.pid}) has ended{'; its process goes when a file system lets go of it' if held else ''}.")
    return 0


def _wait(
    arguments: argparse.Namespace,
    socket: Path,
    connection: Connection,
    process: ProcessHandle | None,
    seen: list[StatusReply],
    progress: ProgressLine,
) -> bool:
    """Tell the daemon to end until it has, and say what it waits for; what it says of itself is added to `seen`.
    Whether its process is held by the kernel, and nothing else of it is left. Raises `TryAgain` at the end of the
    time."""
    from baftd.wire.messages import Ack, StatusReply, StatusRequest, StopRequest

    deadline = time.monotonic() + arguments.timeout
    asked, look, gone = False, 0.0, 0.0

    def ending() -> str:
        with contextlib.suppress(Unreachable):
            seen.append(ask(connection, StatusRequest(), StatusReply, timeout=1.0))
        return seen[-1].ending

    while socket.exists() or (process is not None and process.alive()):
        now = time.monotonic()
        gone = 0.0 if socket.exists() else gone or now
        if gone and now - gone > _HELD:
            return True
        if now > deadline:
            raise _still_runs(arguments, seen[0].pid, ending())
        if not asked:
            # A daemon that ends at once may do so before its answer is on the way: its end is answer enough.
            with contextlib.suppress(Unreachable):
                ask(connection, StopRequest(force=arguments.force), Ack, timeout=1.0)
                asked, look = True, time.monotonic() + 0.5
        elif now > look and not arguments.force and not gone:
            if what := ending():
                progress.show(f"waiting until {what} is durable; `baftd stop --force` gives that up", 0, 0)
            look = time.monotonic() + 1.0
        else:
            time.sleep(0.02)
    return False


def _still_runs(arguments: argparse.Namespace, pid: int, ending: str) -> TryAgain:
    what = f"the daemon (pid {pid}) was told to end but still runs after {arguments.timeout:g} s."
    if ending and not arguments.force:
        return TryAgain(what, hint=f"It ends when {ending} is durable: wait, or `baftd stop --force`.")
    return TryAgain(what, hint=f"Wait, or `kill -9 {pid}`: what is in memory stays for the next daemon.")


def _held(pid: int) -> ProcessHandle | None:
    """A handle on the daemon's process; None where it is gone already or cannot be held (then its socket tells)."""
    from baftd.memory.processes import ProcessHandle
    from baftd.procfs import start_time

    start = start_time(pid)
    try:
        return ProcessHandle.open(pid, start) if start is not None else None
    except OSError:
        return None
