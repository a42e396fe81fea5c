"""Serialize `TrainerState.log_history` incrementally, so that its length does not add to the snapshot stall."""

from __future__ import annotations

import json
import zlib
from collections.abc import Mapping
from typing import Any

__all__ = ["HistoryEncoder", "decode_history"]

CHUNK_ENTRIES = 128
MAX_BYTES = 384 << 10
"""Limit for the compressed chunks, beyond which the oldest are dropped. Two encoders fit a slot's initial capacity."""

_TIMINGS = ("_runtime", "_per_second", "_time")


class HistoryEncoder:
    """Encodes each log entry once. With `timings=False`, omits the wall-clock metrics, which differ between ranks."""

    def __init__(self, *, timings: bool = True) -> None:
        self._timings = timings
        self._reset([])

    def _reset(self, history: list[Any]) -> None:
        self._history = history
        self._count = self._dropped = 0
        self._chunks: list[bytes] = []
        self._tail: list[str] = []

    def encode(self, history: list[Any]) -> dict[str, Any]:
        """Return `history` as plain data for `decode_history`."""
        if history is not self._history or len(history) < self._count:
            self._reset(history)
        for entry in history[self._count :]:
            kept = {key: value for key, value in entry.items() if self._timings or not str(key).endswith(_TIMINGS)}
            self._tail.append(json.dumps(kept, default=_to_json, skipkeys=True))
            if len(self._tail) == CHUNK_ENTRIES:
                self._chunks.append(zlib.compress("\n".join(self._tail).encode()))
                self._tail = []
                while sum(map(len, self._chunks)) > MAX_BYTES:
                    del self._chunks[0]
                    self._dropped += CHUNK_ENTRIES
        self._count = len(history)
        return {"chunks": list(self._chunks), "tail": "\n".join(self._tail), "dropped": self._dropped}


def decode_history(saved: Mapping[str, Any]) -> list[Any]:
    """Return the log entries in the result of `HistoryEncoder.encode`."""
    texts = [*(zlib.decompress(chunk).decode() for chunk in saved["chunks"]), saved["tail"]]
    return [json.loads(line) for text in texts for line in text.splitlines()]


def _to_json(value: Any) -> Any:
    """Convert a tensor or array to numbers, and any other object, such as a logged image, to its type name."""
    return value.tolist() if hasattr(value, "tolist") else f"<{type(value).__name__}>"
