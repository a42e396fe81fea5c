"""A blocking connection to the daemon for CLI commands. It runs one request at a time, and every wait has a timeout."""

from __future__ import annotations

import os
import socket
import sys
import time
from collections.abc import Callable
from pathlib import Path
from types import TracebackType

import zmq

from baftd.errors import Unreachable
from baftd.wire import codec
from baftd.wire.credentials import check_socket_access, check_socket_path, is_dying, is_stopped, listener_pid
from baftd.wire.interrupts import call_uninterrupted
from baftd.wire.messages import ErrorReply, Message, Progress, Reply, ResumeProgress

__all__ = ["Connection"]

_MAX_POLL = 0.25
"""Maximum duration of one poll in seconds, so that Ctrl-C is handled promptly."""
_STOPPED_TIMEOUT = 2.0
"""Seconds to wait for a stopped daemon, which a debugger may be pausing only briefly."""
_SLOW_REPLY = 3.0
"""Seconds without a reply after which `on_silence` is called."""


class Connection:
    """A DEALER socket with its own context. Not thread-safe, and not usable in a forked child."""

    def __init__(
        self,
        socket_path: Path,
        *,
        connect_timeout: float = 5.0,
    ) -> None:
        """Prepare the connection. It is opened, and a missing daemon detected, at the first request.

        Args:
            socket_path: The daemon's Unix socket.
            connect_timeout: Seconds to wait for the daemon to accept the connection.
        """
        self.path = check_socket_path(socket_path)
        self._connect_timeout = connect_timeout
        self._next_id = 1
        self._connected = False
        self.daemon_pid = 0
        """PID of the listening process, or 0 if it is unknown or in a PID namespace that this one cannot see."""
        self.daemon_absent = False
        """Whether a request has established that no daemon is running."""
        self._context = zmq.Context()
        self._socket: zmq.Socket[bytes] = self._context.socket(zmq.DEALER)
        self._socket.linger = 0
        self._socket.sndhwm = 16
        self._socket.rcvhwm = 1024
        self._socket.maxmsgsize = 2 * codec.MAX_BYTES
        self._monitor: zmq.Socket[bytes] = call_uninterrupted(
            self._socket.get_monitor_socket, zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_DISCONNECTED
        )

    @property
    def was_connected(self) -> bool:
        """Whether a daemon has accepted the connection, and so may have received a request."""
        return self._connected

    def request(
        self,
        message: Message,
        timeout: float = 30.0,
        *,
        on_progress: Callable[[Progress | ResumeProgress], None] | None = None,
        on_silence: Callable[[], None] = lambda: None,
    ) -> Reply:
        """Send `message` and return the reply.

        Args:
            message: The request. Its `id` is overwritten.
            timeout: Seconds to wait for the reply. Each progress report restarts the timer.
            on_progress: Called for each progress report.
            on_silence: Called once if nothing arrives within the first few seconds.

        Raises:
            Unreachable: The daemon is not running or did not reply in time.
            ProtocolError: The reply is not a valid message.
            BaftError: The daemon replied with an error, which is raised as its original class.
        """
        deadline = self._begin(message, timeout, on_silence)
        while True:
            reply = codec.decode_reply(self._receive(deadline, timeout))
            if reply.id not in (message.id, 0) or (reply.id == 0 and not isinstance(reply, ErrorReply)):
                continue  # a reply to an earlier request that timed out
            if isinstance(reply, Progress | ResumeProgress):
                deadline = time.monotonic() + timeout
                if on_progress is not None:
                    on_progress(reply)
                continue
            if isinstance(reply, ErrorReply):
                raise codec.reply_error(reply)
            return reply

    def request_undecoded(
        self, message: Message, timeout: float, *, on_silence: Callable[[], None]
    ) -> tuple[codec.Head, bytes]:
        """Like `request`, but return the head and the bytes of the reply, whatever its protocol and type."""
        deadline = self._begin(message, timeout, on_silence)
        while True:
            data = self._receive(deadline, timeout)[0]
            head = codec.read_head(data)
            if head is not None and head.id == message.id:
                return head, data

    def _begin(self, message: Message, timeout: float, on_silence: Callable[[], None]) -> float:
        """Send a request, and return the deadline for its reply."""
        message.id = self._next_id
        self._next_id += 1
        self._send(codec.encode(message))
        deadline = time.monotonic() + timeout
        if timeout > _SLOW_REPLY and not self._wait(self._socket, time.monotonic() + _SLOW_REPLY, self._monitor):
            on_silence()
        return deadline

    def _send(self, data: bytes) -> None:
        # An open connection outlives the socket's directory.
        is_open = self._connected and not self.daemon_absent and not self._monitor.poll(0)
        if not is_open and not check_socket_access(self.path):
            self.daemon_absent = True
            raise self._absent_error("there is no such socket")
        if not self._connected:
            self._probe()
            self._socket.connect(f"ipc://{self.path}")
            deadline = time.monotonic() + self._connect_timeout
            while not self._connected:
                if not self._wait(self._monitor, deadline):
                    raise self._unresponsive_error(f"did not accept the connection within {self._connect_timeout:g} s")
                self._connected = not self._is_disconnected()
        try:
            self._socket.send(data, zmq.NOBLOCK)
        except zmq.Again as error:
            raise self._absent_error("it is not reading messages") from error

    def _receive(self, deadline: float, timeout: float) -> list[bytes]:
        gone = False
        while True:
            # After a disconnect, poll once more for a reply that was sent just before it.
            if self._socket.poll(0) or (not gone and self._wait(self._socket, deadline, self._monitor)):
                if self._socket.poll(0):
                    return self._socket.recv_multipart()
                gone = self._is_disconnected()
            elif gone:
                self.daemon_absent = True
                raise Unreachable(
                    f"the daemon at {self.path} accepted the request but disconnected before it replied.",
                    hint="Check its log with `baftd doctor`, and restart it with `baftd start`.",
                )
            else:
                raise self._unresponsive_error(f"accepted the request but did not answer within {timeout:g} s")

    def _is_disconnected(self) -> bool:
        """Drain the monitor and return whether its last event was a disconnect."""
        gone = False
        while self._monitor.poll(0):
            # zmq.utils.monitor would import asyncio, which is a tenth of a short command's time.
            event = int.from_bytes(self._monitor.recv_multipart()[0][:2], sys.byteorder)
            gone = event == zmq.EVENT_DISCONNECTED
        return gone

    def _probe(self) -> None:
        """Detect a stale socket with a direct connect. ZeroMQ would keep retrying it."""
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
            probe.setblocking(False)
            try:
                probe.connect(os.fspath(self.path))
                self.daemon_pid = listener_pid(probe)
            except BlockingIOError:
                return  # the listen queue is full, so a daemon exists
            except ConnectionRefusedError as error:
                self.daemon_absent = True
                raise self._absent_error(
                    "nothing is listening on the socket, which a previous daemon left behind"
                ) from error
            except OSError as error:
                raise self._absent_error(error.strerror or str(error)) from error

    def _unresponsive_error(self, what: str) -> Unreachable:
        """Build the error for a daemon that is listening but not replying, which `baftd start` would not fix."""
        if is_stopped(self.daemon_pid):
            return Unreachable(
                f"the daemon (pid {self.daemon_pid}) at {self.path} is stopped by a signal or a debugger; training "
                "continues without snapshots.",
                hint=f"Resume it with `kill -CONT {self.daemon_pid}`.",
            )
        if is_dying(self.daemon_pid):
            return Unreachable(
                f"the daemon (pid {self.daemon_pid}) at {self.path} was killed, but cannot exit because it is blocked "
                "on an unresponsive file system.",
                hint="Repair or unmount that file system (`dmesg`, `umount -f`), then run `baftd start`; training "
                "continues.",
            )
        pid, kill = (
            (f" (pid {self.daemon_pid})", f"`kill -9 {self.daemon_pid}`")
            if self.daemon_pid
            else ("", "kill its process")
        )
        return Unreachable(
            f"the daemon{pid} at {self.path} {what}.",
            hint=f"Try again. If it still hangs, {kill} and run `baftd start`: in-memory checkpoints are kept and "
            "training continues.",
        )

    def _absent_error(self, why: str) -> Unreachable:
        return Unreachable(
            f"no daemon answers at {self.path}: {why}.",
            hint="Start it with `baftd start`, or select its run directory with --run-dir or BAFTD_RUN_DIR. A "
            "container must mount that directory.",
        )

    def _wait(self, one: zmq.Socket[bytes], deadline: float, other: zmq.Socket[bytes] | None = None) -> bool:
        """Wait until a socket is readable. Return False at `deadline`, or earlier if the daemon is stopped or dying."""
        check_after = time.monotonic() + _STOPPED_TIMEOUT
        poller = zmq.Poller()
        poller.register(one, zmq.POLLIN)
        if other is not None:
            poller.register(other, zmq.POLLIN)
        while True:
            left = deadline - time.monotonic()
            if poller.poll(int(max(0.0, min(left, _MAX_POLL)) * 1000)):
                return True
            if left <= 0 or (
                time.monotonic() > check_after and (is_stopped(self.daemon_pid) or is_dying(self.daemon_pid))
            ):
                return False

    def close(self) -> None:
        """Close the socket. Safe to call twice."""
        if not self._socket.closed:
            self._socket.disable_monitor()
            self._monitor.close(0)
            self._socket.close(0)
            call_uninterrupted(self._context.term)

    def __enter__(self) -> Connection:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()
