"""Load the launch callback into MindSpore, and wrap its C interface (see `watcher.h`)."""

from __future__ import annotations

import atexit
import ctypes
import os
import sys
from collections.abc import Callable, Iterable, MutableMapping
from enum import IntEnum
from functools import cache
from pathlib import Path

from baft_mindspore._launch.build import build_library
from baft_mindspore._versions import check_versions
from baftd.errors import Degraded, UsageError
from baftd.settings import Settings, load_settings
from baftd.telemetry import get_logger
from baftd.text.advice import LAUNCH_CALLBACK_ADVICE
from baftd.tools.selftest.decision import MIN_CORES_FOR_CALLBACKS, Decision, decide

__all__ = [
    "Report",
    "Watcher",
    "configure_runtime",
    "decide_for_process",
    "find_gate_library",
    "install",
    "install_if_enabled",
    "load_library",
    "refusal",
    "register",
]

RUNTIME_VARIABLE = "MS_DEV_RUNTIME_CONF"
RUNTIME_OPTIONS = ("high_performance_mode", "graph_pipeline")
"""Options that must be off.

In high-performance mode MindSpore skips all launch callbacks. With the graph pipeline, a call can return before its
kernels are launched, so that a callback would run concurrently with the training thread.
"""

_Handler = ctypes.CFUNCTYPE(None, ctypes.c_int, ctypes.c_void_p, ctypes.c_void_p)
_automatic: Decision | None = None


class Report(IntEnum):
    """What is about to happen in the graph."""

    WAIT_BEGIN = 0
    """The compute stream starts to wait for another stage."""
    WAIT_END = 1
    WRITE = 2
    """A kernel may write watched memory, and is the first on its stream to do so."""
    FAILURE = 3
    """A kernel could not be inspected, so it may write anything."""


def install() -> ctypes.CDLL | None:
    """Register the callback once per process. It affects only graphs that are compiled afterwards.

    Returns:
        The library, or None after a warning if it is unavailable.
    """
    result = _install_once()
    return None if isinstance(result, Degraded) else result


def refusal() -> Degraded | None:
    """Call `install`, and return why it failed, or None."""
    result = _install_once()
    return result if isinstance(result, Degraded) else None


@cache
def _install_once() -> ctypes.CDLL | Degraded:
    import mindspore

    try:
        return register(build_library(Path(mindspore.__file__).parent, mindspore.__version__, os.environ))
    except Degraded as error:
        note = "training continues without it"
        get_logger("mindspore").warning("no_launch_callback", why=error.message, note=note, hint=error.hint)
        return error.with_traceback(None)


def register(path: Path) -> ctypes.CDLL:
    """Load the library and register its callbacks with MindSpore, which must be imported. Raise Degraded on failure."""
    library = load_library(path)
    wanted = configure_runtime(os.environ)
    if status := library.baft_install():
        raise Degraded(
            f"MindSpore did not accept the launch callback (status {status}).",
            hint=f"Set {RUNTIME_VARIABLE}={wanted} before starting the script.",
        )
    return library


def install_if_enabled(settings: Settings | None = None) -> ctypes.CDLL | None:
    """Return `install()` if the `launch_callback` setting turns it on, and otherwise None."""
    try:
        if not decide_for_process(load_settings() if settings is None else settings).is_on:
            return None
        check_versions()
    except UsageError:
        return None  # attach() raises it
    return install()


def find_gate_library(settings: Settings | None, *, is_on_device: bool) -> ctypes.CDLL | None:
    """Return `install_if_enabled()`, unless `auto` would replace a CPU's gate with a callback that is never called."""
    library = install_if_enabled(settings)
    if library is None or is_on_device or (settings or load_settings()).launch_callback:
        return library
    from mindspore._c_expression import RuntimeConf

    has_cores = len(os.sched_getaffinity(0)) >= MIN_CORES_FOR_CALLBACKS
    return library if has_cores or RuntimeConf.get_instance().is_dispatch_threads_num_configured() else None


def decide_for_process(settings: Settings) -> Decision:
    """Return whether to use the callback. Once `auto` has turned it on, it stays on, since it cannot be removed."""
    global _automatic
    if settings.launch_callback is not None:
        return decide(settings, os.environ)
    if _automatic is None or not _automatic.is_on:
        _automatic = decide(settings, os.environ)
        if _automatic.is_on and _has_compiled():
            _automatic = Decision(False, "a graph was compiled before it was installed", LAUNCH_CALLBACK_ADVICE)
    return _automatic


def _has_compiled() -> bool:
    if "mindspore" not in sys.modules:
        return False
    from baft_mindspore._util.framework import graph_api

    return bool(graph_api.ms_compile_cache) or any(graph_api.cells_compile_cache.values())


def configure_runtime(environ: MutableMapping[str, str]) -> str:
    """Turn off RUNTIME_OPTIONS, keeping the user's other options. Return the new value of the variable."""
    options = environ.get(RUNTIME_VARIABLE, "").strip("'\"").replace(";", ",").split(",")
    kept = [option for option in options if option.partition(":")[0].strip() not in ("", *RUNTIME_OPTIONS)]
    environ[RUNTIME_VARIABLE] = ",".join([*kept, *(f"{name}:False" for name in RUNTIME_OPTIONS)])
    return environ[RUNTIME_VARIABLE]


def load_library(path: Path) -> ctypes.CDLL:
    """Load a library that includes `watcher.h`. Raise Degraded on failure."""
    try:
        library = ctypes.CDLL(str(path))  # calls release the GIL, which a running handler needs
    except OSError as error:
        hint = f"Delete {path} to build it again."
        raise Degraded(f"the launch callback cannot be loaded: {error}.", hint=hint) from error
    pointer = ctypes.c_void_p
    library.baft_open.argtypes, library.baft_open.restype = [_Handler], pointer
    library.baft_close.argtypes, library.baft_close.restype = [pointer], None
    library.baft_set_ranges.argtypes, library.baft_set_ranges.restype = [pointer, pointer, ctypes.c_size_t], None
    library.baft_arm.argtypes, library.baft_arm.restype = [pointer, ctypes.c_int], ctypes.c_uint64
    return library


class Watcher:
    """Calls `handler(report, compute_stream, kernel_stream)` for selected kernels, in MindSpore's launch thread.

    The handler must not raise, call this object, or call MindSpore, which would wait for the launch.
    """

    def __init__(self, library: ctypes.CDLL, handler: Callable[[int, int | None, int | None], None]) -> None:
        self._library = library
        self._handler = _Handler(handler)
        self._handle: int | None = library.baft_open(self._handler)
        self._pid = os.getpid()
        atexit.register(self.close)  # a handler must not run during interpreter shutdown

    def watch(self, regions: Iterable[tuple[int, int]]) -> None:
        """Replace the watched memory with `regions`, given as (address, bytes)."""
        bounds: list[int] = []
        for address, nbytes in sorted(regions):
            if bounds and address <= bounds[-1]:
                bounds[-1] = max(bounds[-1], address + nbytes)
            else:
                bounds += (address, address + nbytes)
        if self._is_open():
            self._library.baft_set_ranges(self._handle, (ctypes.c_uint64 * len(bounds))(*bounds), len(bounds) // 2)

    def arm(self, *, waits: bool) -> int:
        """Report the next writes and, with `waits`, the waits before them. Return the number of kernels seen so far."""
        return int(self._library.baft_arm(self._handle, waits)) if self._is_open() else 0

    def close(self) -> None:
        """Stop reporting. No handler runs after this returns."""
        if self._is_open():
            self._library.baft_close(self._handle)
        self._handle = None
        atexit.unregister(self.close)

    def _is_open(self) -> bool:
        # A forked child may have inherited the library's mutex while it was locked.
        return self._handle is not None and os.getpid() == self._pid
