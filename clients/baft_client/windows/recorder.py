"""The event recorder, which writes a step's events as 32-byte records into a preallocated buffer.

    recorder.add(EventKind.FORWARD, stage, micro, begin, end)

Adapters call it hundreds of times per step from the training loop, so it takes no lock, retains no objects and never
raises. Events that do not fit are counted as lost. The C implementation (`csrc/_recorder.c`) is used if the extension
was built, and `fallback.PythonRecorder` otherwise.
"""

from __future__ import annotations

try:
    from baft_client._engine import Recorder
except ImportError:  # `engine.native` records the reason
    from baft_client.windows.fallback import PythonRecorder as Recorder  # type: ignore[assignment]

__all__ = ["Recorder"]
