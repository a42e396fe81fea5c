"""Predict, show and measure the time that a resume takes to return its data to the saved position."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from time import monotonic

from baft_client.process import fork_hooks
from baft_client.process._pauses import pause_while, reading
from baftd.telemetry import get_logger
from baftd.text.display import format_age

SLOW_REPLAY = 60.0
"""Seconds of replay above which a run is warned."""
TURN_SECONDS, RANKS_PER_NODE = 30.0, 8
"""Ranks take turns to log their progress, because any of them may be the slowest, or the only one that reads data."""


class ReplayEstimate:
    """Adds up the time that a resume would need to read batches again, and warns once if that is long."""

    def __init__(self, warn: Callable[[str, str], None]) -> None:
        self._warn = warn
        self._seconds = 0.0
        self._has_warned = False

    def add(self, seconds: float, reason: str) -> None:
        """Count a batch that takes `seconds` to read. `reason` is a sentence with the cause and the next step."""
        self._seconds += seconds
        if self.is_due(self._seconds):
            self.report(reason)

    def is_due(self, seconds: float) -> bool:
        """Return True if a replay of this length has yet to be reported."""
        return seconds > SLOW_REPLAY and not self._has_warned

    def report(self, reason: str) -> None:
        """Log the warning."""
        self._has_warned = True
        self._warn("slow_replay", f"a restart would now read trained batches again for over a minute: {reason}")

    def reset(self) -> None:
        """Record that a resume would read none of the batches so far. The warning is not repeated."""
        self._seconds = 0.0


class DataRestore:
    """The progress of a `restoring_data` block."""

    def __init__(self) -> None:
        self.began = monotonic()
        self.advances = 0
        self._done = self._total = self._turn = 0
        self._first_done, self._first_at = 0, self.began

    def advance(self, done: int, total: int) -> None:
        """Record that `done` of `total` batches have been read again. A block may contain several replays."""
        now = monotonic()
        if done < self._done or total != self._total:  # The rate omits the first batch, which waits for the workers.
            self._first_done, self._first_at = done, now
        self.advances += done != self._done
        self._done, self._total = done, total
        if (turn := int((now - self.began) / TURN_SECONDS)) > self._turn and self._first_done < done < total:
            self._turn = turn
            left = (total - done) * (now - self._first_at) / (done - self._first_done)
            self._log(f"has read {done} of {total} trained batches again, with about {format_age(left)} left")

    def _log(self, text: str) -> None:
        for session in fork_hooks.active_sessions()[:1]:
            if (self._turn - 1 - session.rank) % min(session.world, RANKS_PER_NODE) == 0:
                get_logger("client").warning("replay_progress", job=session.job, rank=session.rank, note=text)


_open_blocks: list[DataRestore] = []
"""One item per open block, all the same object."""


@contextmanager
def restoring_data() -> Iterator[DataRestore]:
    """Mark work that returns data to the saved position. Blocks may nest or overlap, and their time counts once.

    The block is a pause, for all ranks of the job, while it advances or the process reads. CPU time is no progress,
    because a hung collective spins. Put `pause_while(working)` around a call that only computes and has no collective.
    """
    restore = next(iter(_open_blocks), None) or DataRestore()
    _open_blocks.append(restore)
    try:
        with pause_while(lambda: restore.advances + reading()):
            yield restore
    finally:
        _open_blocks.pop()
        if not _open_blocks:
            for session in fork_hooks.active_sessions():
                session._record_data_restore(monotonic() - restore.began)
