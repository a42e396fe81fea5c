"""Find the daemon of this node, or start one in the background."""

from __future__ import annotations

import os
import stat
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from baftd.errors import BaftError, Degraded, ProtocolError, TryAgain, Unreachable, UsageError

if TYPE_CHECKING:
    from baftd.settings import Settings
    from baftd.wire.messages import StatusReply

__all__ = ["PLACEMENT_SETTINGS", "DaemonExited", "check_placement", "log_path", "query_daemon", "spawn_daemon"]

PLACEMENT_SETTINGS = ("node", "shm_dir", "durable_dir", "durable_url", "redis")
"""The settings that decide where checkpoints are stored."""


class DaemonExited(Exception):
    """The daemon exited during startup. `exit_code` is the one that `baftd` should exit with."""

    def __init__(self, returncode: int, last_line: str, log: Path) -> None:
        super().__init__(f"the daemon exited during startup (exit code {returncode}): {last_line}")
        self.exit_code = returncode if returncode > 0 else BaftError.exit_code
        self.log = log


def log_path(settings: Settings) -> Path:
    """Return the log file of a daemon that runs in the background."""
    return settings.run_dir / "baftd.log"


def query_daemon(
    settings: Settings,
    *,
    raise_if_hung: bool = False,
    on_silence: Callable[[], None] = lambda: None,
    local: bool = False,
) -> StatusReply | None:
    """Return the status of the local daemon, or None if none responds.

    Args:
        settings: Selects the socket.
        raise_if_hung: Raise `Unreachable` if a daemon holds the socket but does not respond, since no other daemon can
            start in that case.
        on_silence: Called if the reply takes more than a few seconds.
        local: Leave out the other nodes and the rosters.
    """
    from baftd.wire.client import Connection
    from baftd.wire.credentials import check_socket_access
    from baftd.wire.messages import StatusReply, StatusRequest

    if not check_socket_access(settings.socket):
        return None
    with Connection(settings.socket, connect_timeout=1.0) as connection:
        try:
            reply = connection.request(StatusRequest(local=local), 5.0, on_silence=on_silence)
        except Unreachable:
            if raise_if_hung and not connection.daemon_absent:
                raise
            return None  # a stale socket, or a daemon that is still starting
    if not isinstance(reply, StatusReply):
        raise ProtocolError(
            f"unexpected reply from the daemon: expected StatusReply, got {type(reply).__name__}.",
            field="type",
            hint="Run `baftd doctor` to check that the daemon and this command have the same version.",
        )
    return reply


def check_placement(settings: Settings, status: StatusReply, names: Sequence[str] = PLACEMENT_SETTINGS) -> None:
    """Raise `Degraded` if the running daemon has another value for one of `names`, which are placement settings."""
    from baftd.settings.redis_url import redact_redis_url

    compared = {
        "node": (settings.node, status.node),
        "shm_dir": (str(settings.shm_dir), status.shm_dir),
        "durable_url" if settings.durable_url else "durable_dir": (settings.durable_place, status.durable_dir),
        "redis": (redact_redis_url(settings.redis), status.coordinator if "://" in status.coordinator else ""),
    }
    if settings.is_tier_automatic:
        del compared["durable_dir"]
    differences = [
        f"{name}={actual or 'off'} (requested: {requested or 'off'})"
        for name, (requested, actual) in compared.items()
        if name in names and requested != actual
    ]
    if differences:
        hint = "Run `baftd stop`, then start it again to apply the new settings."
        if status.durable_dir and any(difference.startswith("durable_") for difference in differences):
            hint += " A node has one durable tier, so name none to share it with the other jobs."
        raise Degraded(
            f"baftd is already running on {status.node} (pid {status.pid}), but with {', '.join(differences)}.",
            hint=hint,
        )


def spawn_daemon(
    settings: Settings,
    environment: Mapping[str, str],
    wait: float,
    *,
    on_silence: Callable[[], None] = lambda: None,
) -> tuple[StatusReply, bool]:
    """Start a daemon in a new session and wait until it responds.

    Args:
        settings: The settings that the daemon will load.
        environment: Its environment. It gets no settings flags, because all users can read its arguments.
        wait: Seconds to wait for it.
        on_silence: Called if the daemon is slow to reply.

    Returns:
        The status of the daemon, and whether this call started it. It did not if a concurrent start won the race.

    Raises:
        DaemonExited: The daemon exited during startup.
        TryAgain: It did not respond in time, and was left running.
    """
    log = log_path(settings)
    descriptor = _open_log(settings, log)
    try:
        begin = os.fstat(descriptor).st_size
        process = subprocess.Popen(
            [*_command(), "start", "--foreground", "--detached"],
            stdin=subprocess.DEVNULL,
            stdout=descriptor,
            stderr=descriptor,
            env=environment,
            start_new_session=True,
        )
    finally:
        os.close(descriptor)
    deadline = time.monotonic() + wait
    while True:
        status = query_daemon(settings, on_silence=on_silence)
        if status is not None and status.pid == process.pid:
            process.returncode = 0  # the daemon outlives this process; prevent Popen's ResourceWarning
            return status, True
        if process.poll() is not None:
            if status is not None:
                return status, False
            raise DaemonExited(process.returncode, _last_log_line(log, begin), log)
        if time.monotonic() > deadline:
            process.returncode = 0
            raise TryAgain(
                f"the daemon (pid {process.pid}) did not respond within {wait:g} s and was left running. Last log "
                f"line: {_last_log_line(log, begin)}",
                hint=f"See {log}. Run `baftd status` to check whether it is ready.",
            )
        time.sleep(0.03)


def _command() -> list[str]:
    """Return the command that runs this program again.

    The `baftd` script is preferred: modules in the working directory cannot shadow imports, and `ps` shows a clear
    name.
    """
    script = Path(sys.argv[0])
    if script.name == "baftd" and script.is_file():
        return [sys.executable, str(script.resolve())]
    return [sys.executable, "-m", "baftd.cli.main"]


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
