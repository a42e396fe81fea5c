"""Provide the daemon that `baftd run` needs.

A daemon that dies is brought back by its owner: its `Reviver` or a service manager. A run starts a daemon only if it
has none, at its beginning or after the owner has had its turn.
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections.abc import Callable, Mapping
from pathlib import Path

from baftd.errors import BaftError, ProtocolError, TryAgain, Unreachable
from baftd.run.daemon import PLACEMENT_SETTINGS, DaemonExited, check_placement, log_path, query_daemon, spawn_daemon
from baftd.settings import SETTINGS, Settings
from baftd.system.procfs import command_line
from baftd.wire.client import Connection
from baftd.wire.messages import Ping, StatusReply, StatusRequest

__all__ = ["DaemonWatch"]

CHECK_INTERVAL = 0.5
OWNER_DELAY = 10.0
"""Seconds for which the daemon's owner, or an operator who has stopped it, can start the next one first."""
MAX_RETRY_DELAY = 60.0
_COMPARED = {name for name, each in SETTINGS.items() if each.reader in ("daemon", "both")} - {"run_dir", "shm_dir"}
"""The daemon's settings, without the directories that a trainer's container may mount under other paths."""


class DaemonWatch:
    """Starts a daemon if none is running, and another with the same settings if that one does not return.

    Its thread also reaps all children of this process, which as PID 1 include every orphan in the container.

    Args:
        settings: The settings of `baftd run`.
        environment: An environment from which a daemon loads the same settings.
        may_start: Whether to start daemons. If False, only wait for one and report outages.
        report: Prints a message.
    """

    def __init__(
        self, settings: Settings, environment: Mapping[str, str], *, may_start: bool, report: Callable[[str], None]
    ) -> None:
        self.is_dispensable: Callable[[], bool] = lambda: False
        """Returns whether the run can end without another daemon. The watch's thread calls it."""
        self._settings = settings
        self._environment = dict(environment)
        self._overrides: dict[str, str] = {}
        """Variables for the settings in which the watched daemon differs from `settings`."""
        self._may_start = may_start
        self._report = report
        self._can_replace = may_start
        self._is_detached = True
        """Whether the daemon runs in the background, and not under a service manager."""
        self._needed = threading.Event()
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._watch, name="baftd-watch", daemon=True)

    def start(self, cancelled: Callable[[], bool]) -> tuple[StatusReply, bool] | None:
        """Find or start a daemon, then watch it in the background.

        Returns:
            Its status and whether this call started it, or None as soon as `cancelled` returns True.

        Raises:
            Degraded: The running daemon stores checkpoints in another place than was requested.
            DaemonExited: The new daemon exited during startup.
            Unreachable: No daemon became available within `connect_timeout`.
        """
        settings = self._settings
        deadline, announced, started = time.monotonic() + settings.connect_timeout, False, False
        while (status := query_daemon(settings, local=True)) is None or status.ending:
            if cancelled():
                return None
            if status is None and self._may_start and not self._is_listening():
                try:
                    status, started = self._spawn()
                    break
                except DaemonExited as error:  # TryAgain: another daemon has the lock, and is starting or exiting
                    if error.exit_code != TryAgain.exit_code or time.monotonic() >= deadline:
                        raise
            if time.monotonic() >= deadline:
                query_daemon(settings, raise_if_hung=True, local=True)
                raise Unreachable(
                    f"no daemon became available at {settings.socket} within {settings.connect_timeout:g} s.",
                    hint="Check the node's daemon with `baftd status`, and that --run-dir is its run directory.",
                )
            if not announced:
                announced = True
                self._report(f"waiting for a daemon at {settings.socket}.")
            time.sleep(0.2)
        if not started:
            self._check_settings(status, self._adopt())
        self._thread.start()
        return status, started

    def expedite(self) -> None:
        """Replace a background daemon without `OWNER_DELAY` from now on, because the run is ending."""
        self._needed.set()

    def close(self) -> None:
        """Stop watching. The daemon keeps running."""
        self._closed.set()
        if self._thread.is_alive():
            self._thread.join(5.0)

    def _spawn(self) -> tuple[StatusReply, bool]:
        environment = {**self._environment, **self._overrides}
        return spawn_daemon(self._settings, environment, self._settings.connect_timeout)

    def _is_listening(self) -> bool:
        """Return whether a daemon holds the socket, even if it does not respond."""
        with Connection(self._settings.socket, connect_timeout=1.0) as connection:
            return _is_present(connection)

    def _adopt(self) -> Mapping[str, str]:
        """Record how to replace a daemon that another process started, and return its settings."""
        with Connection(self._settings.socket) as connection:
            reply = connection.request(StatusRequest(look=True, local=True))
            pid = connection.daemon_pid
        actual = reply.settings if isinstance(reply, StatusReply) else {}
        try:
            self._is_detached = "--detached" in command_line(pid)
            is_ours = Path(f"/proc/{pid}").stat().st_uid == os.geteuid()
        except OSError:  # it runs in another container
            is_ours = False
        # The daemon does not reveal its Redis password.
        self._can_replace = (
            self._may_start and is_ours and actual.get("redis") in ("off", self._settings.shown("redis"))
        )
        self._overrides = {
            SETTINGS[name].variable: "" if (name, value) == ("domain", "none") else value
            for name, value in actual.items()
            if name in _COMPARED and value != self._settings.shown(name)
        }
        return actual

    def _check_settings(self, status: StatusReply, actual: Mapping[str, str]) -> None:
        """Compare the running daemon with the settings that were given explicitly."""
        given = [name for name in SETTINGS if self._settings.origin(name) != "default"]
        # In another container, the same directory can have another path.
        check_placement(self._settings, status, [name for name in given if self._may_start or name != "shm_dir"])
        if ignored := [
            f"{name}={actual[name]} (requested: {self._settings.shown(name)})"
            for name in given
            if name in _COMPARED
            and name not in PLACEMENT_SETTINGS
            and actual.get(name, self._settings.shown(name)) != self._settings.shown(name)
        ]:
            self._report(f"the running daemon keeps {', '.join(ignored)}. To change that, run `baftd stop` first.")

    def _watch(self) -> None:
        while not self._closed.is_set():
            with Connection(self._settings.socket, connect_timeout=1.0) as connection:
                while _is_present(connection):
                    if self._sleep():
                        return
            self._recover()

    def _sleep(self) -> bool:
        """Reap children and wait for the next check. Return whether the watch is closed."""
        with contextlib.suppress(ChildProcessError):
            while os.waitpid(-1, os.WNOHANG)[0]:
                pass
        return self._closed.wait(CHECK_INTERVAL)

    def _recover(self) -> None:
        """Wait until a daemon is running again, and start one if nobody else does."""
        self._report("the daemon is gone. No snapshots are taken until one is running again.")
        lost_at, retry_at, delay = time.monotonic(), 0.0, 1.0
        has_met_other_protocol = False
        while not self._sleep():
            try:
                if (status := query_daemon(self._settings, local=True)) is not None:
                    self._adopt()
                    self._report(f"the daemon is back (pid {status.pid}).")
                    return
                is_urgent = self._is_detached and self._needed.is_set()
                start_at = max(retry_at, lost_at + (0.0 if is_urgent else OWNER_DELAY))
                is_due = self._can_replace and time.monotonic() >= start_at and not self.is_dispensable()
                if is_due and not self._is_listening():
                    status, started = self._spawn()
                    if started:
                        self._is_detached = True
                        self._report(f"started a new daemon (pid {status.pid}); log {log_path(self._settings)}.")
                        return
            except ProtocolError as error:
                if not has_met_other_protocol:
                    self._report(f"cannot use the daemon, and will not start another: {error}")
                has_met_other_protocol = True
                self._can_replace = False  # This version may not understand what that one stores.
            except (BaftError, DaemonExited, OSError) as error:
                if getattr(error, "exit_code", None) != TryAgain.exit_code:
                    self._report(f"cannot start a daemon, retrying in {delay:g} s: {error}")
                retry_at, delay = time.monotonic() + delay, min(2 * delay, MAX_RETRY_DELAY)


def _is_present(connection: Connection) -> bool:
    """Return False if no daemon holds the socket. A slow or stopped daemon is present."""
    with contextlib.suppress(BaftError):  # `daemon_absent` tells the cases apart
        connection.request(Ping(), 1.0)
    return not connection.daemon_absent
