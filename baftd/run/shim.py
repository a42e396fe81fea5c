"""The two small processes between `baftd run` and one attempt of its command.

    baftd run -> group shim -> session shim -> command

The session shim is a child subreaper: it adopts the workers that a launcher leaves behind, so its descendants are
exactly the processes of the attempt. It reports their exit statuses, and terminates them if `baftd run` dies.

Both shims block all signals, so that `baftd run` can ask whether a signal reached them too. The group shim shares the
process group of `baftd run` and the command. The session shim has its own session and only gets signals that are sent
to every process.

The shims of a finished attempt are *retired* if it has left templates for warm restarts. They stay to do the same for
the forks of those templates.

Each shim has a socket to `baftd run` that carries one JSON array per packet.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import json
import os
import select
import shutil
import signal
import socket
import subprocess
import time
from pathlib import Path
from typing import Any

from baftd.system.processes import Terminator, descendants
from baftd.system.procfs import SHIM_TITLE, set_command_line

__all__ = ["main", "receive", "send"]

_PR_SET_PDEATHSIG, _PR_SET_CHILD_SUBREAPER = 1, 36
_POLL_INTERVAL = 0.05
_KILL_TIMEOUT = 60.0
"""Seconds to wait for processes that were sent SIGKILL."""


def send(channel: socket.socket, *message: object) -> None:
    """Send one message. If the other end is closed, the next `receive` reports that."""
    with contextlib.suppress(ConnectionError):
        channel.send(json.dumps(message).encode(), socket.MSG_NOSIGNAL)


def receive(channel: socket.socket) -> list[Any] | None:
    """Receive one message, or return None if the other end is closed."""
    try:
        packet = channel.recv(4096)
    except ConnectionError:
        return None
    return json.loads(packet) if packet else None


def main(arguments: list[str]) -> None:
    """Run both shims. All signals must be blocked already.

    Args:
        arguments: The descriptors of the two sockets, and of a file with the JSON specification of the command.
            The file is read when the first message arrives, so the shims can be started ahead of time.
    """
    group, session = (socket.socket(fileno=int(descriptor)) for descriptor in arguments[:2])
    _set_title()
    if receive(session) is None:
        return
    with open(int(arguments[2]), "rb") as file:
        specification = json.load(file)
    _forget_signals()  # they did not reach the command
    if os.fork():
        session.close()
        while (request := receive(group)) is not None:
            _answer(group, request)
    else:
        group.close()
        session.set_inheritable(False)
        _run_command(session, specification)


def _set_title() -> None:
    """Rename this process, so that a signal meant for `baftd` or `python` by name is not mistaken for a broadcast."""
    with contextlib.suppress(OSError):
        Path("/proc/self/comm").write_bytes(SHIM_TITLE)
    set_command_line([SHIM_TITLE.decode()])


def _answer(channel: socket.socket, request: list[Any]) -> None:
    """Report whether a signal is pending and clear it, or clear all."""
    if request[0] == "forget":
        _forget_signals()
    elif request[0] == "query":
        send(channel, "signal", signal.sigtimedwait([request[1]], 0) is not None)


def _forget_signals() -> None:
    while signal.sigtimedwait(signal.valid_signals() - {signal.SIGCHLD}, 0) is not None:
        pass


def _prctl(option: int, value: int) -> None:
    if ctypes.CDLL(None, use_errno=True).prctl(option, *map(ctypes.c_ulong, (value, 0, 0, 0))) != 0:
        raise OSError(ctypes.get_errno(), f"prctl({option}) failed")


def _run_command(channel: socket.socket, specification: dict[str, Any]) -> None:
    def prepare() -> None:
        _prctl(_PR_SET_PDEATHSIG, signal.SIGTERM)
        for number in specification["ignored_signals"]:
            signal.signal(number, signal.SIG_IGN)
        signal.pthread_sigmask(signal.SIG_SETMASK, ())

    _prctl(_PR_SET_CHILD_SUBREAPER, 1)
    try:
        # Inherited descriptors stay open: MPI launchers pass their connection that way.
        command = subprocess.Popen(
            specification["command"], env=specification["environment"], close_fds=False, preexec_fn=prepare
        )
    except OSError as error:
        send(channel, "failed", error.errno)
        return
    except subprocess.SubprocessError:  # `prepare` has failed
        send(channel, "failed", errno.EPERM)
        return
    command.returncode = 0  # `_reap` collects the status
    os.setsid()
    send(channel, "started", os.getpid(), command.pid)
    exits, is_retired = _watch_exits(), False
    while _reap(channel):
        ready = select.select([channel.fileno(), exits], [], [])[0]
        if exits in ready:
            os.read(exits, 4096)
        if channel.fileno() in ready:
            request = receive(channel)
            if request is None:
                _terminate_orphans(channel, specification, is_silent=is_retired)
                return
            is_retired |= request[0] == "retire"
            _reap(channel)  # an answer follows the reports of all earlier exits
            _answer(channel, request)
    send(channel, "empty")
    while (request := receive(channel)) is not None:  # closing with a request unread would discard the reports
        _answer(channel, request)


def _watch_exits() -> int:
    """Return a descriptor that becomes readable when a child exits."""
    reader, writer = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    signal.set_wakeup_fd(writer, warn_on_full_buffer=False)
    signal.signal(signal.SIGCHLD, lambda number, frame: None)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGCHLD])
    return reader


def _reap(channel: socket.socket) -> bool:
    """Report the children that have exited, and return whether any are left."""
    while True:
        try:
            pid, status = os.waitpid(-1, os.WNOHANG)
        except ChildProcessError:
            return False
        if pid == 0:
            return True
        send(channel, "exited", pid, os.waitstatus_to_exitcode(status))


def _terminate_orphans(channel: socket.socket, specification: dict[str, Any], *, is_silent: bool) -> None:
    """Terminate the attempt after `baftd run` has died. Trainers save their last step on SIGTERM."""
    if not is_silent:
        with contextlib.suppress(OSError):  # the terminal may be gone too
            os.write(2, b"baftd: `baftd run` has died; terminating its command.\n")  # in one piece, unlike `print`
    terminator = Terminator(time.monotonic() + specification["grace"])
    while _reap(channel) and time.monotonic() < terminator.progress_at + _KILL_TIMEOUT:
        terminator.advance(descendants([os.getpid()]), time.monotonic())
        time.sleep(_POLL_INTERVAL)
    if specification["directory"]:
        shutil.rmtree(specification["directory"], ignore_errors=True)
