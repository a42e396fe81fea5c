"""Decide whether `list`, `show`, `verify` and an export ask the daemon or read the durable tier directly."""

from __future__ import annotations

import argparse
import contextlib
import os
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

from baftd.cli.common.labels import list_from_daemon
from baftd.cli.common.options import connect, error_fields, request_reply, resolve_settings
from baftd.cli.common.render import print_stderr
from baftd.errors import Degraded, FormatError, NothingRestorable, ProtocolError, Unreachable, UsageError

if TYPE_CHECKING:
    from baftd.checkpoint.model.ids import CheckpointId
    from baftd.inspection.reader import DurableReader
    from baftd.settings import Settings
    from baftd.wire.messages import ListReply, StatusReply

__all__ = ["SOURCE_SETTINGS", "CheckpointSource", "resolve_source_settings", "same_location"]

SOURCE_SETTINGS = ("run_dir", "durable_dir", "durable_url", "durable_endpoint")
"""The settings that a command with a `CheckpointSource` accepts as flags."""

_STATUS_TIMEOUT = 10.0
_RECONNECT_TIMEOUT = 1.0
"""Seconds to connect after a failed request. A daemon that has just reported Redis as down accepts at once."""

T = TypeVar("T")


class _AccessDenied(Unreachable):
    """This user may not connect to the daemon, or its run directory is broken."""


class CheckpointSource:
    """Routes a command's queries to the daemon, or to the durable tier.

    The tier is read directly if a flag names one that the daemon does not use, or if the daemon or its coordinator is
    unreachable. The answer is degraded if it may then omit checkpoints in memory.

    Attributes:
        is_direct: Whether queries go to the durable tier.
        degraded: Why the daemon could not answer although it should have, or "".
    """

    def __init__(self, arguments: argparse.Namespace, *, export: bool = False) -> None:
        """Load the settings. With `export`, a tier that does not exist raises `NothingRestorable`."""
        self.settings = resolve_source_settings(arguments)
        self.is_direct = False
        self.degraded = ""
        self._job: str | None = arguments.job
        self._export = export
        self._reader: DurableReader | None = None
        self._daemon_error: Unreachable | None = None
        self._daemon_answers = True
        self._is_explicit = bool(self.settings.durable_place) and any(
            self.settings.origin(name).startswith("--") for name in ("durable_dir", "durable_url")
        )

    def names_other_tier(self) -> str:
        """Return the running daemon's tier ("off" if it has none) if a flag names a different one, else ""."""
        status = self._status() if self._is_explicit else None
        if status is None or same_location(status.durable_dir, self.settings.durable_place):
            return ""
        return status.durable_dir or "off"

    def query(self, from_daemon: Callable[[], T], from_tier: Callable[[DurableReader], T]) -> T:
        """Return the result of `from_daemon`, or that of `from_tier` if the tier has to be read directly."""
        if not self.is_direct and self._is_explicit:
            status = self._status()
            self.is_direct = status is None or not same_location(status.durable_dir, self.settings.durable_place)
        if not self.is_direct:
            try:
                if not self.settings.is_tier_off:
                    self._check_access()
                return from_daemon()
            except Unreachable as error:
                self._fall_back(error)
        return self.read_tier(from_tier)

    def select_tier(self) -> str:
        """Make `settings` name the tier that a daemon would select. Return its location, or "" if it is off."""
        from baftd.settings.durable_tier import select_durable_tier

        self.settings = select_durable_tier(self.settings)
        return self.settings.durable_place

    def read_tier(self, read: Callable[[DurableReader], T]) -> T:
        """Call `read` with the durable tier, which `settings` must name."""
        from baftd.inspection.reader import DurableReader, TierNotFound

        try:
            if self._reader is None:
                self._reader = DurableReader(self.settings, print_stderr)
            return read(self._reader)
        except TierNotFound as error:
            if self._export:
                raise NothingRestorable(error.message, hint=error.hint) from error
            if (cause := self._daemon_error) is not None:
                message = f"{cause.message} There is no durable tier to read instead: {error.message}"
                raise Unreachable(message, hint=cause.hint) from error
            raise

    def list_checkpoints(self) -> ListReply:
        """List the checkpoints of the command's job, or of all jobs."""
        return self.query(
            lambda: list_from_daemon(self.settings, self._job), lambda reader: reader.list_checkpoints(self._job)
        )

    def settings_for(self, location: str) -> Settings:
        """Return the settings for reading `location`, a tier that the daemon has named."""
        if "://" not in location:
            return replace(self.settings, durable_dir=Path(location), durable_url="")
        endpoint = self.settings.durable_endpoint
        if not endpoint and not self.is_direct and (status := self._status(with_settings=True)) is not None:
            endpoint = status.settings.get("durable_endpoint", "auto")
        endpoint = "" if endpoint == "auto" else endpoint
        return replace(self.settings, durable_dir=None, durable_url=location, durable_endpoint=endpoint)

    @property
    def exit_code(self) -> int:
        """The exit code of a query that has otherwise succeeded.

        Scripts rely on `baftd list` to fail without a daemon, so only a flag that names the tier makes it succeed.
        """
        if not self._daemon_answers:
            return Unreachable.exit_code
        return Degraded.exit_code if self.degraded else 0

    def json_fields(self, durable_problem: str = "") -> dict[str, Any]:
        """Return the keys that tell a script where the answer came from and whether it is complete."""
        reason = self.degraded or durable_problem
        source = "durable" if self.is_direct else "daemon"
        fields: dict[str, Any] = {"source": source, "degraded": bool(reason), "degraded_reason": reason}
        if self._daemon_error is not None:
            fields["error"] = error_fields(self._daemon_error) | {"exit_code": self.exit_code}
        return fields

    def _fall_back(self, error: Unreachable) -> None:
        """Switch to the durable tier and say so on stderr. Raise `error` if no tier is known."""
        status = self._status(connect_timeout=_RECONNECT_TIMEOUT)
        if status is not None and status.durable_dir:  # the daemon is up, so its coordinator is down
            self.settings, self._reader = self.settings_for(status.durable_dir), None
        elif status is not None:
            raise error
        elif not self._has_tier():
            error.hint += " To read checkpoints without a daemon, pass --durable-dir or --durable-url."
            raise error
        self.is_direct, self._daemon_error, self._daemon_answers = True, error, status is not None
        location = self.settings.durable_place
        if isinstance(error, _AccessDenied) or os.path.exists(self.settings.socket) or self._has_slots():
            self.degraded = error.message
            print_stderr(f"degraded: reading only {location}, without the checkpoints in memory: {error}")
        else:
            flag = "--durable-url" if self.settings.durable_url else "--durable-dir"
            advice = "" if self._export else f" Pass {flag} to exit with 0 instead of {Unreachable.exit_code}."
            why = error.message.rstrip(".") if self.settings.redis else "no daemon is running"
            print_stderr(f"{why}; reading {location} directly.{advice}")

    def check_is_newest(self, job: str, checkpoint: CheckpointId, at_most: int | None) -> None:
        """Raise if memory may hold a newer step than the `checkpoint` that was read from the durable tier.

        Raises:
            Unreachable: No daemon answers.
            Degraded: Its coordinator does not.
        """
        if checkpoint.step == at_most or (self._is_explicit and self.names_other_tier()):
            return
        hint = f"To use step {checkpoint.step} anyway, pass --step {checkpoint.step}."
        subject = f"step {checkpoint.step} is the newest durable step of job {job}"
        if (cause := self._daemon_error) is not None:
            has_stopped = not (isinstance(cause, _AccessDenied) or os.path.exists(self.settings.socket))
            if self.settings.redis or not has_stopped:
                kind = Degraded if self._daemon_answers else Unreachable
                message = f"{subject}, but a newer one may be in memory: {cause.message}"
                raise kind(message, hint=f"{cause.hint} {hint}".lstrip())
        newer = [
            found.step
            for found in self._snapshots_in_memory(job)
            if found > checkpoint and found.step != checkpoint.step and (at_most is None or found.step <= at_most)
        ]
        if newer:
            message = f"{subject}, but this node's memory holds step {max(newer)}, and no daemon answers."
            raise Unreachable(message, hint=f"Run `baftd start`, and repeat the command. {hint}")

    def _snapshots_in_memory(self, job: str) -> Iterator[CheckpointId]:
        """Yield the sealed snapshots that this user's daemon has left in this node's memory."""
        from baftd.checkpoint.model.ids import CheckpointId
        from baftd.checkpoint.model.slot_state import SlotState
        from baftd.memory.arena import ArenaRoot
        from baftd.memory.slot_file import SlotFile

        root = ArenaRoot(self.settings.shm_dir)
        try:
            slots = root.job(job).slots() if job in root.jobs() else []
        except PermissionError:  # `shm_dir` is that of another user, for whom only the durable tier is read
            return
        for found in slots:
            # No daemon could restore a slot that is gone or damaged.
            with contextlib.suppress(FileNotFoundError, FormatError), SlotFile.open_ro(found.path) as slot:
                header = slot.read_header()
                if header is not None and header.state is not SlotState.FILLING:
                    yield CheckpointId(header.token.epoch, header.step)

    def _has_tier(self) -> bool:
        """Return whether there is a tier to read. The default directory exists only once a daemon has used it."""
        location = self.select_tier()
        return os.path.isdir(location) if location == str(self.settings.default_durable_dir) else bool(location)

    def _has_slots(self) -> bool:
        """Return whether a stopped daemon has left snapshots of the job in this node's memory."""
        from baftd.memory.arena import ArenaRoot

        root = ArenaRoot(self.settings.shm_dir)
        return any(root.job(name).slots() for name in root.jobs() if self._job in (None, name))

    def _check_access(self) -> None:
        """Raise `Unreachable` if the socket cannot be used. The durable tier may still be readable."""
        from baftd.wire.credentials import check_socket_access

        try:
            check_socket_access(self.settings.socket)
        except (UsageError, Degraded) as error:
            raise _AccessDenied(error.message, hint=error.hint) from error

    def _status(self, *, with_settings: bool = False, connect_timeout: float = 5.0) -> StatusReply | None:
        """Return the daemon's status, or None if it does not answer or speaks another protocol."""
        from baftd.wire.messages import StatusReply, StatusRequest

        request = StatusRequest(job=self._job, look=with_settings)
        try:
            self._check_access()
            with connect(self.settings, timeout=connect_timeout) as connection:
                return request_reply(connection, request, StatusReply, timeout=_STATUS_TIMEOUT)
        except (Unreachable, ProtocolError):
            return None


def resolve_source_settings(arguments: argparse.Namespace) -> Settings:
    """Load the settings. Either tier flag overrides a configured tier."""
    flags = argparse.Namespace(**vars(arguments))
    directory, url = getattr(flags, "setting_durable_dir", None), getattr(flags, "setting_durable_url", None)
    if directory and os.path.isabs(directory):
        flags.setting_durable_url = url or "off"
    elif url and url.strip().lower() != "off":
        flags.setting_durable_dir = directory or "off"
    return resolve_settings(flags)


def same_location(one: str, other: str) -> bool:
    """Return whether two directories or URLs name the same durable tier."""
    if not one or "://" in one + other:
        return one == other
    return os.path.realpath(one) == os.path.realpath(other)
