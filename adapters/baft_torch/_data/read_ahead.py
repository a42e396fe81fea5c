"""Recognize a loop that takes batches from baftd before the step that trains them. A restart would skip those.

Its first step takes more batches than the following ones. So does a loop that skips a bad batch, or whose first
accumulation is longer. The count is therefore evidence only if a separate statement has fetched the first batch.
"""

from __future__ import annotations

import sys
from traceback import walk_stack

from baft_client.policy import Finding
from baft_torch._data.unpositioned import LOADER_NOT_SAVED

__all__ = ["ReadAheadWatch"]

WATCHED_STEPS = 4


class ReadAheadWatch:
    """Counts the batches of one cursor in the first steps of a launch."""

    def __init__(self) -> None:
        self.is_watching = True
        self._counts = [0]
        """The number of batches of each step, including the current one."""
        self._first_stack: list[object] | None = None
        self._is_primed = True
        """Whether no later fetch has come from the call stack of the first one."""

    @property
    def is_suspected(self) -> bool:
        """Whether the steps that have ended agree with a loop that has filled a queue before it began."""
        first, *later = self._counts[:-1]
        return self.is_watching and self._is_primed and first > max(later, default=1)

    def note_batch(self) -> None:
        """Count a batch. Call this while the script is fetching it."""
        self._counts[-1] += 1
        if not self._is_primed:
            return
        stack: list[object] = [(frame.f_code, line) for frame, line in walk_stack(sys._getframe())]
        if self._first_stack is None:
            self._first_stack = stack
        elif stack == self._first_stack:
            self._is_primed = False

    def end_step(self) -> Finding | None:
        """Pass a step boundary, and return a finding if the last of the watched steps completes one."""
        first, *later = self._counts
        self._counts.append(0)
        self.is_watching = len(self._counts) <= WATCHED_STEPS
        if self.is_watching or not first > max(later) == min(later):
            return None
        return Finding(
            LOADER_NOT_SAVED,
            "read_ahead",
            f"the first step took {first} batches, and the next steps {later[0]} each. If the loop reads ahead, a "
            "restart skips the batches that it has not trained yet",
            "Fetch each batch in the step that trains it. Or wrap the loader in the prefetcher and pass that to "
            "ckpt.batches(), or start the data at the step that resume() returns. For a TorchRec pipeline, use "
            "ckpt.progress()",
            is_evidence=self._is_primed and later[0] > 0,
        )
