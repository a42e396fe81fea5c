"""Events of a step, put down as they happen: 32 bytes each, in memory that was there before.

    recorder.add(EventKind.FORWARD, stage, micro, begin, end)

An adapter calls it some hundred times a step from inside the user's loop, so it takes no lock, makes no object that
stays, and raises nothing: an event for which there is no room is counted as lost. It is written in C
(`_recorder.c`), where the extension was built, else in Python (`python_recorder.py`).
"""

from __future__ import annotations

try:
    from baft_client._engine import Recorder
except ImportError:  # native_engine.py says why
    from baft_client.windows.fallback import PythonRecorder as Recorder  # type: ignore[assignment]

__all__ = ["Recorder"]
