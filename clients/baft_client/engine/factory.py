"""Selection of the copy engine, and shutdown of all engines at interpreter exit."""

from __future__ import annotations

import atexit
import weakref
from typing import Literal

from baft_client.engine import native
from baft_client.engine.base import CopyEngine, EngineHooks
from baft_client.engine.fallback import PythonEngine
from baftd.errors import UsageError
from baftd.memory.control import ControlPage
from baftd.telemetry.log import get_logger

__all__ = ["load_engine"]

_log = get_logger("client")

_warned_fallback = False


def load_engine(
    control: ControlPage | None,
    *,
    prefer: Literal["auto", "native", "python"] = "auto",
    nice: int = 0,
    hooks: EngineHooks | None = None,
) -> CopyEngine:
    """Start a copy engine.

    Args:
        control: Control page that holds the gate. If None, the engine uses a private page.
        prefer: "auto" uses the native engine if the extension was built. Otherwise it warns once and uses the Python
            engine.
        nice: Added to the thread's niceness (native engine only).
        hooks: Fault injection for tests.

    Raises:
        UsageError: `prefer` is unknown, or is "native" and the extension was not built.
    """
    global _warned_fallback
    if prefer not in ("auto", "native", "python"):
        raise UsageError(f"no such engine: {prefer!r}.", hint="Set engine to auto, native or python.")
    if prefer == "native" and not native.AVAILABLE:
        raise UsageError(
            f"the native copy engine was not built: {native.UNAVAILABLE_REASON}.",
            hint="Install a C compiler and libxxhash-dev and install baftd again, or set engine to auto.",
        )
    if hooks is not None and hooks.hold and control is None:
        raise UsageError(
            "EngineHooks(hold=True) needs a control page, whose hold_at field selects the chunk to stop at."
        )
    engine: CopyEngine
    if native.AVAILABLE and prefer != "python":
        engine = native.NativeEngine(control, nice=nice, hooks=hooks)
    else:
        if prefer == "auto" and not _warned_fallback:
            _warned_fallback = True
            _log.warning(
                "python_engine",
                why=native.UNAVAILABLE_REASON,
                note="falling back to a Python copy thread, which is slow while the trainer holds the GIL",
                next="reinstall baftd from a wheel, or with a C compiler, python3-dev and libxxhash-dev",
            )
        engine = PythonEngine(control, hooks=hooks)
    _engines.add(engine)
    return engine


_engines: weakref.WeakSet[CopyEngine] = weakref.WeakSet()


@atexit.register
def _stop_all() -> None:
    """Join all copy threads while the tensors that they read still exist."""
    for engine in list(_engines):
        engine.stop()
