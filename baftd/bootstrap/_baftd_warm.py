"""What a Python process does at startup under `baftd run`. See `baftd.run.warm`.

It asks `baftd run`, and then either starts cold and leaves a template, or stands in for a fork of one. Like
`_baftd_hooks`, this module runs in the command's interpreter. It is on the path of every restart, so it imports little.
"""

from __future__ import annotations

import os
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    import signal
    import socket
    from collections.abc import Sequence
    from typing import Any, NoReturn
else:  # the public modules take 10 ms to import
    import _signal as signal
    import _socket as socket

SOCKET_VARIABLE = "BAFT_WARM_SOCKET"
"""The abstract socket of `baftd run`."""
REHEARSAL_VARIABLE = "BAFT_WARM_REHEARSAL"
"""Set on a spare, where a script must not get past its prefix."""

MAX_PACKET = 1 << 17
MAX_DESCRIPTORS = 64
REPLY_TIMEOUT = 30.0
_SI_KERNEL = 0x80


def encode(*fields: object) -> bytes:
    """Encode a message."""
    return os.fsencode("\0".join(map(str, fields)))


def decode(data: bytes) -> list[str]:
    """Decode the result of `encode`. A closed socket yields `[""]`."""
    return os.fsdecode(data).split("\0")


def send(channel: socket.socket, *fields: object, descriptors: Sequence[int] = ()) -> None:
    """Send one message. If the other end is closed, the next `receive` reports that."""
    rights = b"".join(descriptor.to_bytes(4, sys.byteorder) for descriptor in descriptors)
    attached = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, rights)] if rights else []
    try:
        channel.sendmsg([encode(*fields)], attached, socket.MSG_NOSIGNAL)
    except ConnectionError:
        return


def receive(channel: socket.socket) -> tuple[list[str], list[int]]:
    """Receive one message with its descriptors."""
    space = socket.CMSG_SPACE(4 * MAX_DESCRIPTORS)
    try:
        data, attached, _, _ = channel.recvmsg(MAX_PACKET, space, socket.MSG_CMSG_CLOEXEC)
    except ConnectionError:
        return [""], []
    return decode(data), [descriptor for _, _, rights in attached for descriptor in memoryview(rights).cast("i")]


def peer(channel: socket.socket) -> tuple[int, int]:
    """Return the PID and the user ID of the other end."""
    credentials = memoryview(channel.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)).cast("I")
    return credentials[0], credentials[1]


def set_title(title: bytes) -> bytes:
    """Replace the command line that `ps` and `pkill -f` see, and return the previous one."""
    with open("/proc/self/stat", "rb") as file:
        start, end = map(int, file.read().rpartition(b")")[2].split()[45:47])
    try:
        with open("/proc/self/mem", "r+b", buffering=0) as memory:
            previous = os.pread(memory.fileno(), end - start, start)
            os.pwrite(memory.fileno(), title[: end - start - 1].ljust(end - start, b"\0"), start)
    except OSError:  # a hardened kernel; the title is only a convenience
        return b""
    return previous


def set_name(name: str) -> None:
    """Replace the name that `top` and `pkill` see."""
    try:
        with open("/proc/self/comm", "wb") as file:
            file.write(os.fsencode(name))
    except OSError:
        return


def connect(address: str) -> socket.socket:
    """Connect to `baftd run`. Raises `OSError` in another host or container, and after it has ended."""
    channel = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    try:
        channel.settimeout(REPLY_TIMEOUT)
        channel.connect("\0" + address)
        if peer(channel)[1] != os.geteuid():
            raise ConnectionRefusedError
    except OSError:
        channel.close()
        raise
    return channel


def discard_descriptors(numbers: Sequence[int]) -> None:
    """Let go of files that only the script may keep open, such as its end of a pipe. Their numbers stay taken."""
    null = os.open(os.devnull, os.O_RDWR)
    for number in numbers:
        os.dup2(null, number)
    os.close(null)


def start() -> None:
    """Return if this process is to run its script."""
    kind, is_rehearsal = "", REHEARSAL_VARIABLE in os.environ
    try:
        if sys.gettrace() is None and sys.getprofile() is None:
            kind, *fields = _greet()
        if kind == "cold":
            if not fields[1]:
                __import__("atexit").register(_skip_launcher_teardown)  # the first to be registered runs last
            _load("_baftd_prefix").follow(*fields)
    except BaseException:
        if is_rehearsal:  # `site` would print the error and run the script
            sys.excepthook(*sys.exc_info())
            os._exit(1)
        raise
    if is_rehearsal and kind not in ("cold", "helper"):
        os._exit(1)


def _greet() -> list[str]:
    """Return the instructions of `baftd run`, or never if a fork of a template takes this process's place."""
    try:
        channel = connect(os.environ[SOCKET_VARIABLE])
    except OSError:
        return [""]
    try:
        send(channel, "hello")
        reply = receive(channel)[0]
        if reply[0] == "offer":
            descriptors = [int(number) for number in reply[1:]]
            channel.settimeout(None)  # from now on, only `baftd run` knows whether the script is running elsewhere
            send(channel, "accept", descriptors=descriptors)
            reply = receive(channel)[0]
            if reply[0] == "running":
                discard_descriptors(descriptors)
                _stand_in(channel, int(reply[1]), int(reply[2]), supervisor=peer(channel)[0])
    except TimeoutError:  # `baftd run` is stopped
        return [""]
    finally:
        channel.close()
    return reply


def _skip_launcher_teardown() -> None:
    """End a launcher that has reported a failure. The restart would otherwise wait while it frees PyTorch's objects."""
    if isinstance(getattr(sys, "last_value", None), Exception):
        try:
            sys.stdout.flush()
            sys.stderr.flush()
        finally:
            os._exit(1)


def _load(name: str) -> Any:
    """Import a module of this directory, which `sitecustomize` has removed from the path."""
    sys.path.insert(0, os.path.dirname(__file__))
    try:
        return __import__(name)
    finally:
        del sys.path[0]


def _stand_in(channel: socket.socket, worker: int, group: int, supervisor: int) -> NoReturn:
    """Forward signals to the process that runs the script, and exit as it does. It is killed if this process dies."""
    numbers = signal.valid_signals()
    signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
    import fcntl

    set_title(b"baft-stand-in")
    set_name("baft-stand-in")
    fcntl.fcntl(channel, fcntl.F_SETOWN, os.getpid())
    fcntl.fcntl(channel, fcntl.F_SETFL, os.O_ASYNC | os.O_NONBLOCK)
    while True:
        try:
            kind, *fields = receive(channel)[0]
        except BlockingIOError:
            info = signal.sigwaitinfo(numbers)
        else:
            _exit_with(int(fields[0]) if kind == "exited" else -signal.SIGKILL)
        number, from_parent = info.si_signo, info.si_pid == os.getppid()
        # The terminal signals a whole group, and so does a launcher that gave this process its own.
        to_group = info.si_code == _SI_KERNEL or (from_parent and os.getpgrp() == os.getpid())
        if number in (signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU):
            _kill(-group, signal.SIGSTOP)
            os.kill(os.getpid(), signal.SIGSTOP)
        elif number == signal.SIGCONT:
            _kill(-group, number)
        elif number in (signal.SIGIO, signal.SIGCHLD):
            continue
        elif to_group or from_parent or info.si_pid == supervisor:
            _kill(-group if to_group else worker, number)
        else:  # the sender may be signaling every process, which `baftd run` can tell
            send(channel, "signal", int(number))


def _kill(pid: int, number: int) -> None:
    try:
        os.kill(pid, number)
    except ProcessLookupError:  # its exit status is on the way
        return


def _exit_with(returncode: int) -> NoReturn:
    if returncode < 0:
        if returncode != -signal.SIGKILL:
            import resource

            resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # this process's core would replace the real one
            signal.signal(-returncode, signal.SIG_DFL)
            signal.pthread_sigmask(signal.SIG_UNBLOCK, [-returncode])
        os.kill(os.getpid(), -returncode)
    os._exit(returncode)
