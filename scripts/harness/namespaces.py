"""Networks and clocks of their own for the processes of one machine (root only), as descriptors of Linux' namespaces.

They have no names, so they are gone with the last process that is in them and the last descriptor: a test that is
killed leaves nothing behind.
"""

from __future__ import annotations

import ctypes
import os
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field

_NETWORK = 0x40000000  # CLONE_NEWNET
_CLOCKS = 0x00000080  # CLONE_NEWTIME

_libc = ctypes.CDLL(None, use_errno=True)


@dataclass(frozen=True)
class Place:
    """What a process enters before it runs. A path names a namespace; empty: that of the one who starts it."""

    network: str = ""
    clocks: str = ""
    wall: float = 0.0
    """Seconds that `time.time()` is ahead. The kernel has one such clock, so Python's is moved: C does not see it."""

    def launcher(self) -> list[str]:
        """A command that enters the network, and becomes the program that follows."""
        return ["nsenter", f"--net={self.network}"] if self.network else []

    def enter(self) -> None:
        """Of the whole process, which must have one thread."""
        for path, kind in ((self.network, _NETWORK), (self.clocks, _CLOCKS)):
            if path:
                descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
                _check(_libc.setns(descriptor, kind))
                os.close(descriptor)
        if self.wall:
            ahead, now, now_ns = self.wall, time.time, time.time_ns
            time.time = lambda: now() + ahead
            time.time_ns = lambda: now_ns() + int(ahead * 1e9)


@dataclass
class Namespace:
    """Held open until `close`, or until this process ends."""

    descriptor: int
    path: str = field(init=False)
    """For processes of this user, as long as this one lives."""

    def __post_init__(self) -> None:
        self.path = f"/proc/{os.getpid()}/fd/{self.descriptor}"

    def close(self) -> None:
        """Processes that are in it stay there."""
        os.close(self.descriptor)


def new_network() -> Namespace:
    """An empty network: not even its loopback is up."""

    def make() -> int:
        _check(_libc.unshare(_NETWORK))
        return os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC)

    return Namespace(_in_a_thread(make))


def new_clocks(ahead: int) -> Namespace:
    """Where the clocks that count from the machine's start (monotonic, boot) are `ahead` seconds ahead."""

    def make() -> int:
        _check(_libc.unshare(_CLOCKS))
        here = f"/proc/{threading.get_native_id()}"
        with open(f"{here}/timens_offsets", "w") as offsets:
            offsets.write(f"monotonic {ahead} 0\nboottime {ahead} 0\n")
        return os.open(f"{here}/ns/time_for_children", os.O_RDONLY | os.O_CLOEXEC)

    return Namespace(_in_a_thread(make))


def _in_a_thread(make: Callable[[], int]) -> int:
    """Only the thread that asks for a new namespace is moved there; it ends at once."""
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
