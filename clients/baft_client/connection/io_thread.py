"""The trainer's I/O thread, which handles all communication with the daemon.

The thread owns the socket and sleeps in poll. The training thread hands messages over through a deque and an eventfd,
so it never blocks on the network. An unreachable daemon is not an error: the thread reconnects with exponential
backoff, repeats the handshake and resends unacknowledged messages.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import random
import signal
import socket
import sys
import threading
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from enum import Enum
from pathlib import Path

import zmq
from zmq.utils.monitor import recv_monitor_message

from baftd.errors import BaftError, Degraded, ProtocolError, Unreachable, UsageError
from baftd.telemetry import get_logger
from baftd.wire import codec
from baftd.wire.credentials import check_socket_access, check_socket_path
from baftd.wire.messages import (
    Declared,
    ErrorReply,
    Hello,
    Message,
    Ping,
    Pong,
    Progress,
    Reply,
    ResumeProgress,
    Skip,
    Welcome,
)

# os.eventfd_write releases the GIL. The I/O thread would take it and stall the training thread for a whole iteration
# (0.5 ms measured), inside the section that counts as stall time. Writing with the GIL held defers that until the
# training thread releases it anyway. Reads hold the GIL too: after each release, the I/O thread may wait 5 ms to get it
# back from a pure-Python training loop.
_write_holding_gil = ctypes.PyDLL(None).write
_write_holding_gil.argtypes = (ctypes.c_int, ctypes.c_char_p, ctypes.c_size_t)
_write_holding_gil.restype = ctypes.c_ssize_t
_read_holding_gil = ctypes.PyDLL(None).read
_read_holding_gil.argtypes = (ctypes.c_int, ctypes.c_char_p, ctypes.c_size_t)
_read_holding_gil.restype = ctypes.c_ssize_t
_ONE = (1).to_bytes(8, sys.byteorder)

__all__ = ["ConnectionHandler", "IoThread", "LinkState", "close_inherited_sockets"]

PING_INTERVAL = 1.0
"""Seconds between heartbeats."""
SILENCE_TIMEOUT = 5.0
"""Seconds of listening without a message from the daemon after which the thread reconnects."""
REQUEST_POLL = 0.5
"""Seconds between two checks of a pending request."""
MIN_BACKOFF = 0.05
MAX_BACKOFF = 2.0
"""Bounds of the reconnect delay in seconds. The delay doubles after each attempt, with jitter."""
MAX_UNACKED = 64
"""Maximum number of unacknowledged messages to keep. Beyond it, the oldest `Skip` is dropped."""
MAX_QUEUED = 8
"""Number of queued messages above which `send_best_effort` wakes the thread."""
BATCH_DELAY_FRACTION, MAX_BATCH_DELAY = 0.01, 0.01
"""One-way messages are buffered for this fraction of the step time, up to this many seconds."""


class LinkState(Enum):
    """State of the connection: unreachable (AWAY), handshake in progress (GREETING), connected (UP) or closed."""

    AWAY = "away"
    GREETING = "greeting"
    UP = "up"
    CLOSED = "closed"


class ConnectionHandler(ABC):
    """Callbacks for connection events. All methods run in the I/O thread and must not block."""

    @abstractmethod
    def make_hello(self) -> Hello:
        """Build the first message of a connection."""

    @abstractmethod
    def on_connected(self, welcome: Welcome) -> None:
        """Handle a successful handshake. Unacknowledged messages and pending requests are resent afterward."""

    @abstractmethod
    def on_rejected(self, error: BaftError) -> None:
        """Handle a handshake that the daemon rejected."""

    @abstractmethod
    def on_message(self, reply: Reply) -> None:
        """Handle a message that is not the reply to a request, or a `Declared`."""

    @abstractmethod
    def on_disconnected(self, why: str) -> None:
        """Handle the loss of an established connection."""

    @abstractmethod
    def on_error(self, error: BaseException) -> None:
        """Handle an unexpected exception in the I/O thread, which keeps running."""

    def localize(self, reply: Reply) -> Reply:
        """Adapt a message to this process's file system. Raise `UsageError` to reject the daemon."""
        return reply

    def make_ping(self) -> Ping:
        """Build the next heartbeat."""
        return Ping()

    def on_pong(self, pong: Pong) -> None:  # noqa: B027 - optional
        """Handle the reply to a heartbeat."""


class _Silence:
    """Measures how long a thread has listened in vain.

    The thread calls `elapsed` at least every `period` seconds. A longer gap means that it could not run: another thread
    held the GIL, as a graph compiler does, or the process was stopped. That time is not held against the daemon.
    """

    def __init__(self, clock: Callable[[], float], period: float) -> None:
        self._clock = clock
        self._period = period
        self.reset()

    def reset(self) -> None:
        """Start again from zero."""
        self._seconds, self._checked_at = 0.0, self._clock()

    def elapsed(self) -> float:
        """Return the seconds of listening since the last `reset`."""
        before, self._checked_at = self._checked_at, self._clock()
        self._seconds += min(self._checked_at - before, self._period)
        return self._seconds


class _Request:
    """A pending request. `heard` counts the progress reports and replies received for it."""

    __slots__ = ("done", "error", "heard", "message", "on_progress", "reply")

    def __init__(self, message: Message, on_progress: Callable[[Progress | ResumeProgress], None] | None) -> None:
        self.message = message
        self.on_progress = on_progress
        self.done = threading.Event()
        self.reply: Reply | None = None
        self.error: BaftError | None = None
        self.heard = 0


class _BestEffort:
    """A message that is sent at most once. `make` builds it in the I/O thread."""

    __slots__ = ("make",)

    def __init__(self, make: Callable[[], Message]) -> None:
        self.make = make


class IoThread:
    """The connection to the daemon and the thread that serves it."""

    def __init__(
        self,
        socket_path: Path,
        handler: ConnectionHandler,
        *,
        clock: Callable[[], float] = time.monotonic,
        jitter: Callable[[], float] | None = None,
        ping_every: float = PING_INTERVAL,
        silence: float = SILENCE_TIMEOUT,
        signals: int = -1,
        signalled: Callable[[], None] = lambda: None,
    ) -> None:
        """Initialize the connection without starting the thread.

        Args:
            socket_path: The daemon's Unix socket.
            handler: Receives connection events.
            clock: Returns monotonic seconds.
            jitter: Returns random numbers between 0 and 1.
            ping_every: Seconds between heartbeats.
            silence: Seconds without a message after which to reconnect.
            signals: A descriptor that becomes readable when a signal arrives, or -1.
            signalled: Called in the I/O thread when `signals` is readable.
        """
        self.path = check_socket_path(socket_path)
        self.state = LinkState.AWAY
        self.last_error = f"there is no socket {self.path}"
        """Short description of why the daemon is unreachable."""
        self.dropped = 0
        """Number of best-effort messages dropped because the daemon was reading too slowly."""
        self.progress_at = 0.0
        """When the daemon last reported progress on a request."""
        self._handler = handler
        self._clock = clock
        self._jitter = jitter or random.Random().random  # do not advance the trainer's global RNG
        self._ping_every = ping_every
        self._silence = silence
        self._signals = signals
        self._signalled = signalled
        self._log = get_logger("client")
        self._inbox: deque[Message | _Request | _BestEffort] = deque()
        self._batch_delay = 0.0
        self._flush_at = 0.0
        """When the buffered messages must be sent, or 0 if there are none."""
        self._urgent = False
        """Whether a request is queued, so that the inbox must be sent without delay."""
        self._up = threading.Event()
        self._stop = False
        self._wake_fd = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        self._next_id = 1
        self._unacked: deque[Message] = deque()
        self._requests: dict[int, _Request] = {}
        self._hello_id = 0
        self._context: zmq.Context[zmq.Socket[bytes]] | None = None
        self._socket: zmq.Socket[bytes] | None = None
        self._monitor: zmq.Socket[bytes] | None = None
        self._poller = zmq.Poller()
        self._unanswered = _Silence(clock, ping_every)
        self._pinged_at = 0.0
        self._retry_at = 0.0
        self._backoff = MIN_BACKOFF
        self._failures = 0
        """How often a connection has ended, or could not be made."""
        self._thread = threading.Thread(target=self._run, name="baft-io", daemon=True)

    # ------------------------------------------------------------ for the training thread

    def start(self) -> None:
        """Start the thread, which connects in the background."""
        self._thread.start()

    def set_step_time(self, seconds: float) -> None:
        """Set the step time. Posted messages are buffered for 1% of it.

        The staging barrier and the step boundary post several messages just before the next step begins. Encoding them
        at that moment would take the GIL, and on a small host a core, away from training.
        """
        self._batch_delay = min(MAX_BATCH_DELAY, BATCH_DELAY_FRACTION * seconds)

    def post(self, message: Message) -> None:
        """Queue a one-way message. It is resent after each reconnect until `acknowledge` drops it."""
        self._inbox.append(message)
        if not self._flush_at:  # the thread clears this before it drains the inbox
            self._wake()

    def send_best_effort(self, make: Callable[[], Message], *, now: bool = False) -> None:
        """Queue a message that is sent at most once, and dropped if the daemon is unreachable.

        Unless `now` is set, the message waits for the thread's next wakeup (a `post` or a heartbeat), so that the
        thread does not compete with training for the GIL. `make` is called in the I/O thread, and only if the message
        is sent.
        """
        self._inbox.append(_BestEffort(make))
        if now or len(self._inbox) > MAX_QUEUED:
            self._wake()

    def request(
        self,
        message: Message,
        timeout: float,
        *,
        on_progress: Callable[[Progress | ResumeProgress], None] | None = None,
        patient: bool = True,
        fixed: bool = False,
    ) -> Reply:
        """Send `message` and wait for its reply, across reconnects.

        Args:
            message: The request. It is resent after a reconnect; the daemon treats requests as idempotent.
            timeout: Seconds to wait for the reply. Each progress report restarts the timer.
            on_progress: Called in the I/O thread for each progress report.
            patient: If False, fail as soon as the daemon is unreachable.
            fixed: If True, progress reports do not restart the timer.

        Raises:
            Unreachable: The request timed out, or the connection is closed.
            BaftError: The daemon replied with an error.
        """
        request = _Request(message, on_progress)
        self._inbox.append(request)
        self._urgent = True
        self._wake()
        heard, silence = 0, _Silence(self._clock, REQUEST_POLL)
        while not request.done.wait(min(REQUEST_POLL, max(0.0, timeout - silence.elapsed()))):
            if request.heard != heard and not fixed:
                heard = request.heard
                silence.reset()
            gone = self.state is LinkState.CLOSED or (self.state is LinkState.AWAY and not patient)
            if silence.elapsed() >= timeout or gone:
                within = "" if gone else f" within {timeout:g} s"
                request.error = self.unreachable(f"no answer to {_kind(message)}{within}")
                request.done.set()  # the I/O thread discards it later
        if request.error is not None:
            raise request.error
        assert request.reply is not None
        return request.reply

    def unreachable(self, what: str) -> Unreachable:
        """Build the error for an unresponsive daemon, including its socket path."""
        if self.state is LinkState.UP:
            return Unreachable(
                f"{what} from the daemon at {self.path}.",
                hint="It is running, so it waits for another rank, a node or the storage. Run `baftd status` and "
                "`baftd doctor`.",
            )
        return Unreachable(
            f"{what} from the daemon at {self.path} ({self.last_error}).",
            hint="Start it with `baftd start`, or set BAFTD_RUN_DIR to its run directory. A container must mount that "
            "directory.",
        )

    def wait_connected(self, timeout: float) -> bool:
        """Wait up to `timeout` seconds for a connection and return whether there is one."""
        return self._up.wait(timeout)

    def reconnect(self, timeout: float) -> None:
        """Without a connection, try again at once. Wait up to `timeout` seconds until that has succeeded or failed."""
        failures, deadline = self._failures, self._clock() + timeout
        while self.state in (LinkState.AWAY, LinkState.GREETING) and self._failures == failures:
            self._retry_at = 0.0
            self._wake()
            if self._clock() >= deadline or self.wait_connected(MIN_BACKOFF):
                return

    def close(self, timeout: float = 2.0) -> None:
        """Stop the thread and close the socket. Pending requests fail. Safe to call twice."""
        self._stop = True
        self._wake()
        if self._thread.is_alive() and threading.current_thread() is not self._thread:
            self._thread.join(timeout)
        if not self._thread.is_alive() and self._wake_fd >= 0:
            os.close(self._wake_fd)
            self._wake_fd = -1

    def abandon_in_child(self) -> None:
        """Close the inherited descriptors in a forked child and disable the connection. Takes no lock."""
        self.state = LinkState.CLOSED
        self._stop = True
        if self._wake_fd >= 0:
            with contextlib.suppress(OSError):
                os.close(self._wake_fd)
            self._wake_fd = -1
        close_inherited_sockets(self.path)

    def _wake(self) -> None:
        if self._wake_fd >= 0:
            _write_holding_gil(self._wake_fd, _ONE, 8)

    # ------------------------------------------------------------ for the handler, in the I/O thread

    def acknowledge(self, settled: Callable[[Message], bool]) -> None:
        """Stop resending the messages for which `settled` returns True."""
        self._unacked = deque(message for message in self._unacked if not settled(message))

    def request_async(self, message: Message, then: Callable[[Reply | BaftError], None]) -> None:
        """Send a request from the I/O thread. `then` is called there with the reply or the error."""
        request = _CallbackRequest(message, then)
        self._inbox.append(request)
        self._urgent = True
        self._wake()

    # ------------------------------------------------------------ the thread

    def _run(self) -> None:
        # Python runs signal handlers in the main thread; the kernel must not wake this one for them.
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        # On a busy host, a waking thread would preempt the training thread only to wait for the GIL.
        with contextlib.suppress(OSError):
            os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
        self._poller.register(self._wake_fd, zmq.POLLIN)
        if self._signals >= 0:
            self._poller.register(self._signals, zmq.POLLIN)
        while not self._stop:
            try:
                self._poll_once()
            except Exception as error:  # noqa: BLE001 - never interrupt training; reconnect instead
                self._disconnect(f"{type(error).__name__}: {error}")
                self._handler.on_error(error)
        self._drain_inbox()
        self._disconnect("closed", quietly=True, linger=0.2)
        self.state = LinkState.CLOSED
        if self._context is not None:
            self._context.term()
            self._context = None
        for request in [*self._requests.values(), *self._take_requests()]:
            request.error = Unreachable(f"no answer to {_kind(request.message)} before the session was closed.")
            request.done.set()

    def _take_requests(self) -> list[_Request]:
        found = [item for item in self._inbox if isinstance(item, _Request)]
        self._inbox.clear()
        return found

    def _poll_once(self) -> None:
        if self._socket is None and self._clock() >= self._retry_at:
            self._connect()
        events = dict(self._poller.poll(self._poll_ms()))
        if self._wake_fd in events:
            _read_holding_gil(self._wake_fd, ctypes.create_string_buffer(8), 8)
        if self._signals in events:
            self._signalled()
        if not self._should_defer():
            self._drain_inbox()
        if self._monitor is not None and self._monitor in events:
            self._handle_monitor_events()
        if self._socket is not None and self._socket in events:
            self._receive()
        self._heartbeat()

    def _poll_ms(self) -> int:
        due = self._retry_at if self._socket is None else self._pinged_at + self._ping_every
        if self._flush_at:
            due = min(due, self._flush_at)
        return max(0, min(1000, int((due - self._clock()) * 1000) + 1))

    def _should_defer(self) -> bool:
        """Return whether sending the queued messages can wait."""
        now = self._clock()
        if not self._inbox or self._urgent or not self._batch_delay or now >= self._flush_at > 0:
            self._flush_at, self._urgent = 0.0, False
            return False
        self._flush_at = self._flush_at or now + self._batch_delay
        return True

    def _drain_inbox(self) -> None:
        while self._inbox:
            item = self._inbox.popleft()
            if isinstance(item, _Request):
                item.message.id = self._next_id
                self._next_id += 1
                self._requests[item.message.id] = item
                if self.state is LinkState.UP:
                    self._send(item.message)
            elif isinstance(item, _BestEffort):
                if self.state is LinkState.UP:
                    self._send_best_effort_now(item)
            else:
                self._track_unacked(item)
                if self.state is LinkState.UP:
                    self._send(item)

    def _send_best_effort_now(self, item: _BestEffort) -> None:
        try:
            message = item.make()
        except Exception as error:  # noqa: BLE001 - an optional message must not break the connection
            self._handler.on_error(error)
        else:
            self._send(message, or_drop=True)

    def _track_unacked(self, message: Message) -> None:
        self._unacked.append(message)
        if len(self._unacked) > MAX_UNACKED:
            # A long outage produces one Skip per step. They must not evict a Seal, whose step can still be committed.
            oldest = next((owed for owed in self._unacked if isinstance(owed, Skip)), self._unacked[0])
            self._unacked.remove(oldest)

    def _connect(self) -> None:
        try:
            exists = check_socket_access(self.path)
        except UsageError as error:
            # A daemon that is starting may not have granted access yet, so the first failure is not reported.
            repeated = self.last_error == error.message
            self._retry_later(error.message)
            if repeated:
                self._handler.on_rejected(error)
            return
        except Degraded as error:
            self._retry_later(error.message)
            return
        if not exists:
            self._retry_later(f"there is no socket {self.path}")
            return
        if self._context is None:
            self._context = zmq.Context()
        link = self._context.socket(zmq.DEALER)
        link.linger = 0
        # Every connection needs a new handshake, so ZeroMQ must not reconnect by itself. Disabling reconnects with -1
        # would also drop the messages that the daemon sent just before it disconnected.
        link.reconnect_ivl = 3_600_000
        link.sndhwm = 1024
        link.rcvhwm = 1024
        link.maxmsgsize = 2 * codec.MAX_BYTES
        self._monitor = link.get_monitor_socket(zmq.EVENT_DISCONNECTED | zmq.EVENT_CLOSED | zmq.EVENT_CONNECT_RETRIED)
        link.connect(f"ipc://{self.path}")
        self._socket = link
        self._poller.register(link, zmq.POLLIN)
        self._poller.register(self._monitor, zmq.POLLIN)
        self._pinged_at = self._clock()
        self._unanswered.reset()
        self.state = LinkState.GREETING
        self.last_error = "it does not answer"
        hello = self._handler.make_hello()
        hello.id = self._hello_id = self._next_id
        self._next_id += 1
        self._send(hello)

    def _disconnect(self, why: str, *, quietly: bool = False, linger: float = 0.0) -> None:
        was_up = self.state is LinkState.UP
        self._up.clear()
        if self._socket is not None:
            self._poller.unregister(self._socket)
            if self._monitor is not None:
                self._poller.unregister(self._monitor)
            self._socket.disable_monitor()
            if self._monitor is not None:
                self._monitor.close(0)
            self._socket.close(linger=int(linger * 1000))
            self._socket = self._monitor = None
        self._retry_later(why)
        if was_up and not quietly:
            self._handler.on_disconnected(why)

    def _retry_later(self, why: str) -> None:
        self.state = LinkState.AWAY
        self.last_error = why
        self._failures += 1
        self._retry_at = self._clock() + self._backoff * (0.75 + 0.5 * self._jitter())
        self._backoff = min(MAX_BACKOFF, 2 * self._backoff)

    def _handle_monitor_events(self) -> None:
        assert self._monitor is not None
        while self._monitor is not None and self._monitor.poll(0):
            event = recv_monitor_message(self._monitor)
            if event["event"] != zmq.EVENT_MONITOR_STOPPED:
                # First read the messages that the daemon sent before it disconnected.
                self._receive()
                connected = self.state is LinkState.UP
                self._disconnect("it closed the connection" if connected else "nothing is listening on the socket")

    def _receive(self) -> None:
        while self._socket is not None:
            try:
                frames = self._socket.recv_multipart(zmq.NOBLOCK)
            except zmq.Again:
                return
            self._unanswered.reset()
            try:
                reply = self._handler.localize(codec.decode_reply(frames))
            except (ProtocolError, UsageError) as error:
                self._disconnect(f"protocol mismatch: {error}" if isinstance(error, ProtocolError) else error.message)
                self._handler.on_rejected(error)
                return
            self._dispatch(reply)

    def _dispatch(self, reply: Reply) -> None:
        if self.state is LinkState.GREETING:
            self._handle_hello_reply(reply)
            return
        if isinstance(reply, Ping):
            self._send(Pong(id=reply.id))
            return
        request = self._requests.get(reply.id) if reply.id else None
        if request is not None:
            self._handle_reply(request, reply)
        elif isinstance(reply, ErrorReply) and reply.field == "hello":
            self._disconnect("it no longer has a session for this process")
        elif isinstance(reply, Pong):
            self._handler.on_pong(reply)
        else:
            self._handler.on_message(reply)

    def _handle_hello_reply(self, reply: Reply) -> None:
        if reply.id != self._hello_id and not (isinstance(reply, ErrorReply) and reply.id == 0):
            return
        if isinstance(reply, Welcome):
            self.state = LinkState.UP
            self._backoff = MIN_BACKOFF
            self._handler.on_connected(reply)
            for message in tuple(self._unacked):
                self._send(message)
            for request in tuple(self._requests.values()):
                if request.done.is_set():
                    del self._requests[request.message.id]
                else:
                    self._send(request.message)
            self._up.set()
        elif isinstance(reply, ErrorReply):
            error = codec.reply_error(reply)
            self._disconnect(error.message)
            self._handler.on_rejected(error)

    def _handle_reply(self, request: _Request, reply: Reply) -> None:
        request.heard += 1
        if isinstance(reply, Progress | ResumeProgress):
            self.progress_at = self._clock()
            if request.on_progress is not None:
                request.on_progress(reply)
            return
        del self._requests[reply.id]
        if isinstance(reply, Declared):  # it must be ordered with the grants that follow it
            self._handler.on_message(reply)
        if isinstance(reply, ErrorReply):
            request.error = codec.reply_error(reply)
        else:
            request.reply = reply
        request.done.set()
        if isinstance(request, _CallbackRequest):
            request.then(request.error if request.error is not None else reply)

    def _heartbeat(self) -> None:
        if self._socket is None:
            return
        now = self._clock()
        if self._unanswered.elapsed() >= self._silence:
            self._disconnect(f"no response for {self._silence:g} s")
        elif now - self._pinged_at >= self._ping_every:
            self._pinged_at = now
            if self.state is LinkState.UP:
                self._send(self._handler.make_ping())

    def _send(self, message: Message, *, or_drop: bool = False) -> None:
        if self._socket is None:
            return
        try:
            self._socket.send(codec.encode(message), zmq.NOBLOCK)
        except zmq.Again:
            if or_drop:
                self.dropped += 1
            else:
                self._disconnect("it is not reading messages")
        except BaftError as error:
            self._handler.on_error(error)


class _CallbackRequest(_Request):
    """A request whose reply is passed to a callback in the I/O thread."""

    __slots__ = ("then",)

    def __init__(self, message: Message, then: Callable[[Reply | BaftError], None]) -> None:
        super().__init__(message, None)
        self.then = then


def _kind(message: Message) -> str:
    return str(type(message).__struct_config__.tag)


def close_inherited_sockets(path: Path) -> None:
    """Close every Unix socket of this process that is connected to `path`.

    A forked child has no handle on ZeroMQ's connection. As long as the child kept it open, the daemon would consider a
    dead trainer alive.
    """
    wanted = os.fsencode(path)
    for name in os.listdir("/proc/self/fd"):
        fd = int(name)
        with contextlib.suppress(OSError):
            if not os.readlink(f"/proc/self/fd/{fd}").startswith("socket:"):
                continue
            probe = socket.socket(fileno=fd)
            try:
                peer = probe.getpeername() if probe.family == socket.AF_UNIX else ""
            finally:
                probe.detach()
            if peer and os.fsencode(peer) == wanted:
                os.close(fd)
