"""Choose how much of its replicas a deduplicating rank reads for each snapshot. The daemon sets the pace."""

from __future__ import annotations

from collections.abc import Callable

from baft_client.connection.session_state import SessionState
from baft_client.snapshot.registration import RegisteredLayout
from baft_client.snapshot.standby import Standby
from baft_client.source import SourceTable
from baft_client.windows.step_timings import StepTimings
from baftd.checkpoint.health.equality import PASSES_PER_COMPARISON
from baftd.checkpoint.serialization.fingerprints import Fingerprints
from baftd.errors import Degraded


class ReplicaChecks:
    """Provides the argument of `ShardWriter.add_fingerprints`, which is None if nothing is to be compared."""

    def __init__(
        self, layout: RegisteredLayout, state: SessionState, timings: StepTimings, is_terminating: Callable[[], bool]
    ) -> None:
        self._is_terminating = is_terminating
        self._layout = layout
        self._state = state
        self._timings = timings
        self._passes = 0
        """The number of consecutive snapshots that have read all bytes."""

    def _needs_all_bytes(self, *, force: bool = False, hurried: bool) -> bool:
        """A plan's first comparison is always complete. Later ones must not use up the time for a last snapshot."""
        writer, comparison = self._layout.writer, self._state.comparison
        if writer is None or comparison is None or comparison.plan != writer.layout.plan:
            return True
        return (force or comparison.all_bytes) and not hurried

    def _blank(self, step: int) -> Fingerprints:
        assert self._state.token is not None
        return Fingerprints(self._state.token.incarnation, step)

    def at_boundary(
        self, step: int, sources: SourceTable, slot: int, timeout: float, *, force: bool
    ) -> Callable[[], Fingerprints] | None:
        """Sample the replicas. Hash all their bytes if that is due, or if the snapshot was requested."""
        if (reader := self._layout.replicas) is None:
            return None
        if not self._needs_all_bytes(force=force, hurried=self._is_terminating()):
            self._passes = 0
            return reader.start(self._blank(step), sources, slot, timeout)
        self._passes += 1
        if self._passes <= PASSES_PER_COMPARISON:
            self._timings.atypical = True  # a rare stall must not lengthen the automatic interval
        reader.wait_for_step(timeout)
        found = reader.read(self._blank(step), sources, timeout, all_bytes=True)
        return lambda: found

    def at_promotion(self, standby: Standby, timeout: float) -> Callable[[], Fingerprints] | None:
        """Read the replicas of a standby snapshot, whose stable tensors are still those of its boundary. Any thread."""
        reader, dedup = self._layout.replicas, self._layout.dedup
        if reader is None or dedup is None:
            return None
        if reader.has_device_tensors and standby.boundary is None:
            raise Degraded("its replicas cannot be compared, because the device may not have finished the step.")
        sources = dedup.unchanged_sources()
        found = reader.read(self._blank(standby.step), sources, timeout, all_bytes=self._needs_all_bytes(hurried=True))
        return lambda: found
