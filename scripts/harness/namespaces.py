"""Linux namespaces for simulated hosts and containers (root only).

The namespaces are anonymous and held by file descriptors. They disappear with their last process and descriptor, so a
killed test leaves nothing behind.
"""

from __future__ import annotations

import ctypes
import os
import signal
import socket
import subprocess
import threading
import time
import unittest
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path

_NETWORK = 0x40000000  # CLONE_NEWNET
_CLOCKS = 0x00000080  # CLONE_NEWTIME
_MOUNTS = 0x00020000  # CLONE_NEWNS
_HOST_NAME = 0x04000000  # CLONE_NEWUTS
_USERS = 0x10000000  # CLONE_NEWUSER
_CONTAINER = 0x20000000 | 0x08000000 | _MOUNTS | _HOST_NAME  # with CLONE_NEWPID and CLONE_NEWIPC
_BIND = 0x1000  # MS_BIND
_ALL_PRIVATE = 0x4000 | 0x40000  # MS_REC and MS_PRIVATE
_SET_DEATH_SIGNAL = 1  # PR_SET_PDEATHSIG

_libc = ctypes.CDLL(None, use_errno=True)


@dataclass(frozen=True)
class HostNamespaces:
    """The namespaces that a process enters before it runs, by path. An empty path keeps the parent's namespace."""

    network: str = ""
    clocks: str = ""
    wall: float = 0.0
    """Offset of `time.time()` in seconds. The kernel has one wall clock, so Python is patched; C code is unaffected."""
    container: bool = False
    """Run as PID 1 of new PID, mount, IPC and UTS namespaces. SIGTERM and SIGKILL are passed on to it."""
    mounts: Sequence[Sequence[str]] = ()
    """(source, target) pairs to bind in the container, in order. An empty source mounts a new tmpfs."""
    uid: int = 0
    """The container's user and group."""
    file_systems: str = ""
    """A mount namespace from `new_mounts`."""
    hostname: str = ""
    apparent_uid: int = 0
    """Appear as this user and group, in a new user namespace that maps them to root."""

    def launcher(self) -> list[str]:
        """Return a command prefix that enters the network namespace and executes the rest of the command."""
        return ["nsenter", f"--net={self.network}"] if self.network else []

    def enter(self) -> None:
        """Move this process, which must be single-threaded, into the namespaces."""
        directory = os.getcwd()
        for path, kind in ((self.network, _NETWORK), (self.clocks, _CLOCKS), (self.file_systems, _MOUNTS)):
            if path:
                descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
                _check(_libc.setns(descriptor, kind))
                os.close(descriptor)
        if self.file_systems:
            os.chdir(directory)
        if self.hostname:
            _check(_libc.unshare(_HOST_NAME))
            socket.sethostname(self.hostname)
        if self.apparent_uid:
            _check(_libc.unshare(_USERS))
            mapping = f"{self.apparent_uid} 0 1"
            for name, text in (("setgroups", "deny"), ("uid_map", mapping), ("gid_map", mapping)):
                Path("/proc/self", name).write_text(text)
        if self.wall:
            ahead, now, now_ns = self.wall, time.time, time.time_ns
            time.time = lambda: now() + ahead
            time.time_ns = lambda: now_ns() + int(ahead * 1e9)
        if self.container:
            _enter_container(self.mounts, self.uid)


def _enter_container(mounts: Sequence[Sequence[str]], uid: int) -> None:
    """Fork into new namespaces. Only the child returns; the parent exits with its status."""
    hostname = f"pod-{os.getpid()}"
    _check(_libc.unshare(_CONTAINER))
    _mount("none", "/", "", _ALL_PRIVATE)
    parent_alive, held_by_parent = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    child = os.fork()
    if child:
        signal.signal(signal.SIGTERM, lambda *_: os.kill(child, signal.SIGTERM))
        code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        os._exit(code if code >= 0 else 128 - code)
    os.close(held_by_parent)
    socket.sethostname(hostname)
    _mount("proc", "/proc", "proc", 0)
    for source, target in mounts:
        _mount(source or "tmpfs", target, "tmpfs", _BIND if source else 0)
    if uid:
        os.setgroups([])
        os.setgid(uid)
        os.setuid(uid)
    end_with_parent()  # a change of user would reset it
    try:
        os.read(parent_alive, 1)
    except BlockingIOError:
        os.close(parent_alive)
    else:
        os._exit(1)


def end_with_parent() -> None:
    """Make the kernel kill this process when the thread that started it exits."""
    _check(_libc.prctl(_SET_DEATH_SIGNAL, signal.SIGKILL))


def _mount(source: str, target: str, kind: str, flags: int) -> None:
    _check(_libc.mount(source.encode(), target.encode(), kind.encode(), ctypes.c_ulong(flags), None))


@cache
def _can_create_containers() -> bool:
    command = ["unshare", "--pid", "--fork", "--mount-proc", "--ipc", "--uts", "true"]
    try:
        return subprocess.run(command, capture_output=True, timeout=60, check=False).returncode == 0
    except FileNotFoundError:
        return False


def needs_containers() -> None:
    """Skip the test if `HostNamespaces.container` is not permitted."""
    if os.geteuid() != 0 or not _can_create_containers():
        raise unittest.SkipTest("needs root, `unshare` and the permission to create PID and mount namespaces")


@dataclass
class Namespace:
    """A namespace that stays open until `close` or until this process exits."""

    descriptor: int
    path: str = field(init=False)
    """Path for other processes of this user, valid while this process lives."""

    def __post_init__(self) -> None:
        self.path = f"/proc/{os.getpid()}/fd/{self.descriptor}"

    def close(self) -> None:
        """Close the descriptor. Processes inside the namespace stay there."""
        os.close(self.descriptor)


def new_network() -> Namespace:
    """Create an empty network namespace, with loopback down."""

    def make() -> int:
        _check(_libc.unshare(_NETWORK))
        return os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC)

    return Namespace(_in_a_thread(make))


def new_mounts() -> Namespace:
    """Create a private copy of this process's mount namespace."""

    def make() -> int:
        _check(_libc.unshare(_MOUNTS))
        _mount("none", "/", "", _ALL_PRIVATE)
        return os.open("/proc/thread-self/ns/mnt", os.O_RDONLY | os.O_CLOEXEC)

    return Namespace(_in_a_thread(make))


def new_clocks(ahead: int) -> Namespace:
    """Create a time namespace whose monotonic and boot clocks run `ahead` seconds ahead."""

    def make() -> int:
        _check(_libc.unshare(_CLOCKS))
        here = f"/proc/{threading.get_native_id()}"
        with open(f"{here}/timens_offsets", "w") as offsets:
            offsets.write(f"monotonic {ahead} 0\nboottime {ahead} 0\n")
        return os.open(f"{here}/ns/time_for_children", os.O_RDONLY | os.O_CLOEXEC)

    return Namespace(_in_a_thread(make))


def _in_a_thread(make: Callable[[], int]) -> int:
    """Call `make` in a short-lived thread, since unshare() moves only the calling thread."""
    made: list[int] = []
    failed: list[OSError] = []

    def work() -> None:
        try:
            made.append(make())
        except OSError as error:
            failed.append(error)

    thread = threading.Thread(target=work, name="namespace")
    thread.start()
    thread.join()
    if failed:
        raise failed[0]
    return made[0]


def _check(result: int) -> None:
    if result != 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
