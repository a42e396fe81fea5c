"""Run a TorchRec train pipeline, and save the position of the first batch that it has fetched but not trained."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Mapping
from itertools import islice
from typing import Any

from baft_client.adapter.release_checks import check_objects
from baft_torch._data.batches import BatchCursor
from baft_torch._state import rng as _rng

_EXACT = ("TrainPipelineBase.progress", "TrainPipelineSparseDist.progress")


class PipelineRunner:
    """Keeps the cursor's state from before each fetch until the pipeline has trained that batch."""

    def __init__(self, cursor: BatchCursor, warn: Callable[[str, str], None]) -> None:
        self._cursor, self._warn = cursor, warn
        self._queued: deque[tuple[dict[str, Any], dict[str, Any]]] = deque()
        self.loaded: Mapping[str, Any] = {}
        """The checkpoint's auxiliary state, until the first `run()`."""
        self._pipeline: Any = None
        self._at_step: dict[str, Any] = {}

    def state(self) -> dict[str, Any]:
        """Return the entries for the auxiliary state. With an empty queue, the position is the cursor's."""
        return self._at_step if "batches" in self._at_step else self._cursor.state() | self._at_step

    def run(self, pipeline: Any, batches: Iterator[Any], epochs: int) -> Iterator[Any]:
        """Yield the results of `pipeline.progress()` until it has trained all `batches`."""
        check_objects(pipeline)
        if type(pipeline).progress.__qualname__ not in _EXACT or not getattr(pipeline, "_execute_all_batches", True):
            self._warn("dataloader_inexact", f"{type(pipeline).__name__} may have work in flight that is not saved")
        if self._cursor.epoch >= epochs and not self._queued:
            return
        self._pipeline, loaded, self.loaded = pipeline, self.loaded, {}
        pipeline._next_index = loaded.get("pipeline_index", getattr(pipeline, "_next_index", 0))
        feed = self._refill(self._fetch(batches), loaded)
        while True:
            try:
                result = pipeline.progress(feed)
            except StopIteration:
                break
            self._queued.popleft()
            yield result
        self._queued = deque(islice(self._queued, len(getattr(pipeline, "batches", ()))))
        self.step()

    def step(self) -> None:
        """Mark the batches that have left the pipeline as trained."""
        if self._pipeline is not None:
            contexts = getattr(self._pipeline, "contexts", None)  # Their indices decide when a DMPCollection syncs.
            self._at_step = {"pipeline_index": contexts[0].index if contexts else self._pipeline._next_index}
        if self._queued:
            entries, rng = self._queued[0]
            position = entries["batches"] | {"rng": rng | (entries["batches"]["rng"] or {})}
            self._at_step |= entries | {"batches": position, "read_ahead_rng": [each for _, each in self._queued]}

    def _fetch(self, batches: Iterator[Any]) -> Iterator[Any]:
        while True:
            if self._cursor.has_fetched:
                self._cursor.step()
            self._queued.append((self._cursor.state(), _rng.capture(self._cursor.extra_generators)))
            if (batch := next(batches, None)) is None:
                return
            yield batch

    def _refill(self, batches: Iterator[Any], loaded: Mapping[str, Any]) -> Iterator[Any]:
        """Yield `batches`, and give those that the saved run had queued the random numbers that they had then."""
        for rng in loaded.get("read_ahead_rng", ()):
            _rng.restore(rng, self._cursor.extra_generators)
            fetched = list(islice(batches, 1))
            _rng.restore(loaded["rng"], self._cursor.extra_generators)
            yield from fetched
        yield from batches
