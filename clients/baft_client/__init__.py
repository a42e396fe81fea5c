"""Framework-independent trainer library: session, I/O thread and copy engine.

Use `attach_arrays` to checkpoint NumPy arrays. Framework adapters
subclass `LoopCheckpointer`, or use `Session` directly.

`_step.py` has a training step in order. The `loop` and `arrays` modules are on top of all others.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from baft_client.arrays import ArrayCheckpointer, Part, attach_arrays
    from baft_client.loop import LoopCheckpointer
    from baft_client.session import Session
    from baft_client.source import Outcome, OutcomeKind, Resumed, Source, dtype_tag
    from baftd.checkpoint.serialization.shard import TensorEntry

__all__ = ["ArrayCheckpointer", "LoopCheckpointer", "Outcome", "OutcomeKind", "Part", "Resumed", "Session", "Source",
           "TensorEntry", "attach_arrays", "dtype_tag"]  # fmt: skip

_EXPORT_MODULES = {
    "ArrayCheckpointer": "arrays",
    "Part": "arrays",
    "attach_arrays": "arrays",
    "LoopCheckpointer": "loop",
    "Session": "session",
    "Outcome": "source",
    "OutcomeKind": "source",
    "Resumed": "source",
    "Source": "source",
    "TensorEntry": "source",
    "dtype_tag": "source",
}


def __getattr__(name: str) -> object:
    """Import exports lazily, so that the daemon and the CLI can use parts of this package without NumPy."""
    module = _EXPORT_MODULES.get(name)
    if module is None:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from importlib import import_module

    return getattr(import_module(f"{__name__}.{module}"), name)
