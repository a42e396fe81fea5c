"""Copy this process, and undo what forking does to libraries."""

from __future__ import annotations

import os
import sys
import time
import warnings
from _thread import get_native_id

TYPE_CHECKING = False
if TYPE_CHECKING:
    import signal
    from typing import Any
else:
    import _signal as signal

if TYPE_CHECKING or __package__:
    from baftd.bootstrap import _baftd_proc as proc
    from baftd.bootstrap._baftd_obstacles import CannotFork
else:
    import _baftd_proc as proc
    from _baftd_obstacles import CannotFork


class Forker:
    """Forks a process in which `ObstacleWatch` has found nothing. Create it before the first import."""

    def __init__(self) -> None:
        self._initial_random_state: Any = None
        self._random_state: Any = None
        self._pools: list[Any] = []
        self._has_native_thread = False
        self._release = -1
        self.on_loaded("random")

    def on_loaded(self, name: str) -> None:
        """Call this after each import."""
        if name == "random" and hasattr(sys.modules.get(name), "getstate"):  # the project may have such a module
            self._initial_random_state = sys.modules[name].getstate()

    def fork(self) -> bool:
        """Return True in a copy, and False in this process once the copy has called `release`.

        The copy has all signals blocked. It is an orphan, so the shim adopts it, and this process never sees it as a
        child. Raises `CannotFork` and `OSError`.
        """
        if self._has_native_thread:
            raise CannotFork("has started a thread")
        self._random_state = self._seeded_random_state() if self._initial_random_state else None
        self._pools = _blas_pools()
        (permit, grant), (released, self._release) = os.pipe(), os.pipe()
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        helper = None
        try:
            with warnings.catch_warnings():
                warnings.simplefilter("ignore", DeprecationWarning)  # about threads, which are counted below
                helper = os.fork()
            if not helper:
                os.close(grant)
                os.close(released)
                if not os.read(permit, 1):
                    os._exit(0)
                os.close(permit)
                _detach()
                return True
            # Only now can threads be counted: OpenBLAS, for one, ends its own in a fork handler.
            if len(proc.thread_names()) > 1:
                self._has_native_thread = True
                raise CannotFork("has started a thread")
            os.write(grant, b"\1")
        finally:
            if helper != 0:
                self._finish_fork(helper, (permit, grant, self._release), released)
                signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        return False

    def _finish_fork(self, helper: int | None, descriptors: tuple[int, ...], released: int) -> None:
        for descriptor in descriptors:
            os.close(descriptor)
        os.read(released, 1)
        os.close(released)
        if helper:
            os.waitpid(helper, 0)
        if signal.SIGCHLD in signal.sigpending():
            signal.sigwait([signal.SIGCHLD])
        self._restart_pools()

    def release(self) -> None:
        """Let the original process continue. Call this in the copy."""
        os.close(self._release)

    def _seeded_random_state(self) -> Any:
        """Return the state of `random` if an import has seeded it, and otherwise None. A fork always reseeds it."""
        state = sys.modules["random"].getstate()
        drawn = sys.modules["random"].Random()
        drawn.setstate(self._initial_random_state)
        is_initial = drawn.getstate()[1][:-1] == state[1][:-1]
        drawn.random()  # imports draw from this generator, and the first draw replaces all of its words
        return None if is_initial or drawn.getstate()[1][:-1] == state[1][:-1] else state

    def _restart_pools(self) -> None:
        """Start the threads of OpenBLAS again. Version 0.3.30 can deadlock if it has to do so in a computation."""
        for start in self._pools:
            start()

    def adopt(self) -> None:
        """Give a fork of the copy what it would have after a cold start."""
        if self._random_state:
            sys.modules["random"].setstate(self._random_state)
        if hasattr(sys.modules.get("numpy.random"), "seed"):
            sys.modules["numpy.random"].seed()
        if hasattr(sys.modules.get("torch._C"), "default_generator"):  # even in the middle of its import
            sys.modules["torch._C"].default_generator.seed()
        if hasattr(threading := sys.modules.get("threading"), "_main_thread"):
            threading._main_thread._native_id = get_native_id()  # type: ignore[union-attr]
        self._restart_pools()


def fork_orphan() -> bool:
    """Return True in a copy that the shim adopts, and False in this process. Raises `OSError`."""
    helper = os.fork()
    if not helper:
        _detach()
        return True
    os.waitpid(helper, 0)
    return False


def _detach() -> None:
    """End this process, and return in a child of it that has been adopted."""
    helper = os.getpid()
    try:
        os.setsid()  # the child leads nothing, so a script can still start a session or a group
        if os.fork():
            os._exit(0)
        while os.getppid() == helper:
            time.sleep(0.001)
    except OSError:  # too little memory, or too many processes
        os._exit(0)


def _blas_pools() -> list[Any]:
    """Return the function that starts the threads of each OpenBLAS that has some."""
    if len(proc.thread_names()) == 1:
        return []
    ctypes = sys.modules.get("ctypes")
    if not hasattr(ctypes, "cdll"):  # NumPy has yet to import it
        raise CannotFork("has started a thread")
    paths = {file for _, file in proc.mappings() if "openblas" in os.path.basename(file)}
    libraries = [ctypes.CDLL(path, os.RTLD_NOLOAD) for path in sorted(paths)]  # type: ignore[union-attr]
    return [library.blas_thread_init for library in libraries if hasattr(library, "blas_thread_init")]
