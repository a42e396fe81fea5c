"""The exchange with which `baftd stop` stops a daemon of any protocol, as an upgrade requires.

Every protocol keeps the head of a message (`baftd.wire.codec.Head`), `ErrorReply`, `StatusRequest`, `StopRequest`, and
the fields of `StatusReply` that are repeated here. A signal would not do instead: it cannot reach the daemon of another
user or container, and it cannot say whether to wait for durable writes.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

import msgspec

from baftd.errors import ProtocolError
from baftd.protocol import PROTOCOL
from baftd.wire import codec
from baftd.wire.client import Connection
from baftd.wire.messages import Ack, ErrorReply, Message, StatusRequest, StopRequest

_LIVE_STATES = ("joining", "restoring", "training")
_STATES_BETWEEN_ATTEMPTS = ("waiting", "starting", "restarting")

_ReplyT = TypeVar("_ReplyT")


class _Trainer(msgspec.Struct):
    pid: int
    state: str


class _Job(msgspec.Struct):
    job: str
    highest_step: int
    committed: dict[str, int]
    clients: list[_Trainer]
    durable_failure: str = ""


class _Progress(msgspec.Struct):
    state: str


class StopStatus(msgspec.Struct):
    """The part of `StatusReply` that all protocols share."""

    pid: int
    version: str
    jobs: list[_Job]
    progress: dict[str, _Progress] = {}
    ending: str = ""
    ending_done: int = 0
    ending_total: int = 0


class StopClient:
    """Talks to the daemon in its own protocol. The methods raise as `Connection.request`."""

    def __init__(self, connection: Connection) -> None:
        self.connection = connection
        self.protocol = PROTOCOL
        """The daemon's protocol, once it has replied."""

    def status(self, timeout: float, on_silence: Callable[[], None] = lambda: None) -> StopStatus:
        """Return the daemon's status."""
        return self._request(StatusRequest(local=True), StopStatus, timeout, on_silence)

    def live_trainers(self, timeout: float) -> dict[str, list[int]]:
        """Return the PIDs of the trainers that still need the daemon, by job. `baftd run` may have yet to start any."""
        status = self._request(StatusRequest(), StopStatus, timeout, lambda: None)  # A local one has no runs.
        pids = {job.job: [each.pid for each in job.clients if each.state in _LIVE_STATES] for job in status.jobs}
        supervised = [job for job, progress in status.progress.items() if progress.state in _STATES_BETWEEN_ATTEMPTS]
        return {job: [] for job in supervised} | {job: live for job, live in pids.items() if live}

    def stop(self, timeout: float, *, force: bool) -> None:
        """Ask the daemon to stop, and return without waiting for its exit."""
        self._request(StopRequest(force=force), Ack, timeout, lambda: None)

    def _request(
        self, message: Message, kind: type[_ReplyT], timeout: float, on_silence: Callable[[], None]
    ) -> _ReplyT:
        message.protocol = self.protocol
        head, data = self.connection.request_undecoded(message, timeout, on_silence=on_silence)
        if head.protocol != message.protocol:  # The daemon has refused the request, in its own protocol.
            message.protocol = self.protocol = head.protocol
            head, data = self.connection.request_undecoded(message, timeout, on_silence=on_silence)
        try:
            if head.type == ErrorReply.__struct_config__.tag:
                raise codec.reply_error(msgspec.msgpack.decode(data, type=ErrorReply))
            return msgspec.msgpack.decode(data, type=kind)
        except msgspec.DecodeError as error:
            raise ProtocolError(
                f"unexpected reply to {type(message).__name__} from the daemon: {error}.",
                field="type",
                hint="Stop the daemon with SIGTERM.",
            ) from error
