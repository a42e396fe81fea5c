"""Record recent spans of the daemon's work on a job, for `baftd trace`.

Recording a span takes about a microsecond and memory is bounded, so it is always on.
"""

from __future__ import annotations

import contextlib
import time
from collections import deque
from collections.abc import Iterator
from typing import NamedTuple

__all__ = ["Span", "Spans"]

MAX_SPANS = 4096
"""Spans kept per job: a few hundred steps of four ranks, or about half a megabyte."""


class Span(NamedTuple):
    """One unit of work. `begun` and `duration` are CLOCK_MONOTONIC nanoseconds."""

    what: str
    """The kind of work: digest, durable, manifest, commit, fetch, restore, retention, copy (replicating to peers) or
    keep (receiving a peer's replica).
    """
    begun: int
    duration: int
    rank: int = -1
    """The rank, or -1 if the work is not for a single rank."""
    step: int = 0
    bytes: int = 0


class Spans:
    """A ring buffer of spans. Any thread may call `add`; a reader may not see the latest span yet."""

    def __init__(self, kept: int = MAX_SPANS) -> None:
        self._spans: deque[Span] = deque(maxlen=kept)

    def add(self, what: str, begun: int, *, rank: int = -1, step: int = 0, bytes: int = 0) -> None:
        """Record work that started at `begun` (CLOCK_MONOTONIC ns) and ends now."""
        self._spans.append(Span(what, begun, max(0, time.monotonic_ns() - begun), rank, step, bytes))

    @contextlib.contextmanager
    def span(self, what: str, *, rank: int = -1, step: int = 0, bytes: int = 0) -> Iterator[None]:
        """Record the enclosed block as a span, even if it raises."""
        begun = time.monotonic_ns()
        try:
            yield
        finally:
            self.add(what, begun, rank=rank, step=step, bytes=bytes)

    def newest(self) -> list[Span]:
        """Return all retained spans in the order in which they ended."""
        return list(self._spans)

    def within(self, begin: int, end: int) -> list[Span]:
        """Return the spans that overlap [begin, end], in CLOCK_MONOTONIC ns."""
        return [span for span in self.newest() if span.begun <= end and span.begun + span.duration >= begin]
