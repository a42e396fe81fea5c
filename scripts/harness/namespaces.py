"""Linux network and time namespaces for simulated hosts (root only).

The namespaces are anonymous and held by file descriptors. They disappear with their last process and descriptor, so a
killed test leaves nothing behind.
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
class HostNamespaces:
    """The namespaces that a process enters before it runs, by path. An empty path keeps the parent's namespace."""

    network: str = ""
    clocks: str = ""
    wall: float = 0.0
    """Offset of `time.time()` in seconds. The kernel has one wall clock, so Python is patched; C code is unaffected."""

    def launcher(self) -> list[str]:
        """Return a command prefix that enters the network namespace and executes the rest of the command."""
        return ["nsenter", f"--net={self.network}"] if self.network else []

    def enter(self) -> None:
        """Move this process, which must be single-threaded, into the namespaces."""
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
