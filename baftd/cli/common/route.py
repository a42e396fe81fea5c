"""Decide where a command for a whole job goes: to the local daemon, to Redis, or to the daemon of another node."""

from __future__ import annotations

from contextlib import closing
from typing import TYPE_CHECKING, Any, TypeVar

from baftd.cli.common.options import NoDaemon, connect, error_fields, request_reply
from baftd.cli.common.progress_display import ProgressLine
from baftd.cli.common.render import print_stderr
from baftd.errors import Degraded, Unreachable, UsageError

if TYPE_CHECKING:
    from baftd.cli.common.remote import RemoteCluster
    from baftd.settings import Settings

__all__ = ["NoDaemon", "Route"]

R = TypeVar("R")


class Route:
    """Sends the requests of one command.

    Attributes:
        absent: Why the last request did not go to a local daemon, or None if it did.
    """

    def __init__(self, settings: Settings, job: str | None) -> None:
        self.absent: Unreachable | None = None
        self._settings, self._job = settings, job
        self._remote: RemoteCluster | None = None
        self._was_connected = False

    def ask(self, message: Any, kind: type[R], *, timeout: float = 30.0, progress: ProgressLine | None = None) -> R:
        """Return the reply to `message`, as `ask_daemon` does. Without a daemon here, ask the cluster instead."""
        with connect(self._settings) as connection:
            try:
                self.absent = None
                return request_reply(connection, message, kind, timeout=timeout, progress=progress)
            except Unreachable as error:
                # A daemon that has died with the request may have carried it out.
                if not (self._settings.redis and connection.daemon_absent) or connection.was_connected:
                    raise
                self.absent = error
            finally:
                self._was_connected = connection.was_connected
        from baftd.cli.common.remote import RemoteCluster

        self._remote = self._remote or RemoteCluster(self._settings, self._job)
        with closing(progress or ProgressLine(silent=True)) as line:
            try:
                return self._remote.ask(message, kind, timeout, line)
            except NoDaemon:
                raise
            except Unreachable as error:
                text = f"{self.absent.message} Asking the cluster failed too: {error.message}"
                raise Unreachable(text, hint=f"{error.hint} On a training node, run `baftd start`.".strip()) from error

    @property
    def has_sent_restore(self) -> bool:
        """Whether a daemon may have received the last request, if that was a `RestoreRequest`."""
        return self._was_connected or (self._remote is not None and self._remote.has_sent_restore)

    @property
    def is_node(self) -> bool:
        """Whether a daemon is known to have run on this host."""
        from baftd.wire.credentials import check_socket_access

        is_registered = self._remote is not None and self._settings.node in self._remote.nodes
        lock = self._settings.socket.with_suffix(".lock")
        try:
            return is_registered or check_socket_access(lock)
        except (UsageError, Degraded):  # The run directory exists, but is another user's or hangs.
            return True

    @property
    def _daemon_error(self) -> Unreachable | None:
        # Scripts test for a daemon with `baftd status`, and a new node looks like a login host.
        return self.absent if self.absent and (self._job is None or self.is_node) else None

    def check_daemon(self) -> int:
        """Report a missing daemon and return its exit status. Return 0 if a login host has asked about one job."""
        if (error := self._daemon_error) is None:
            return 0
        advice = error.hint if self.is_node else "On a login host, pass --job to get that job's exit status, not 6."
        print_stderr(f"{error.message} {advice}")
        return error.exit_code

    def json_fields(self) -> dict[str, Any]:
        """Return the keys that tell a script who has answered, and why `check_daemon` fails."""
        source = "daemon" if self.absent is None else "relay" if self._remote and self._remote.via else "redis"
        return {"source": source, **({"error": error_fields(error)} if (error := self._daemon_error) else {})}
