"""Add the state of a rank's device to its probes, but only while that is safe to read."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Mapping
from dataclasses import replace

from baft_client.process import _stack
from baftd.supervision.rank_state import Probe

__all__ = ["DeviceWatch"]

STILL_SECONDS = 10.0
"""The backend is asked only about a rank that has been at one place for this long."""
_CONNECTS = re.compile(r"send|recv|group")
"""The functions of torch.distributed that may create a communicator although no count of collectives changes."""


class DeviceWatch:
    """Follows the probes of one rank.

    PyTorch reads its table of process groups without a lock, and changes it when it creates a communicator. The reader
    holds the GIL, so only a native call that is already under way could do that at the same time.

    Attributes:
        read_queue: Returns `Probe.queue` and `Probe.completed`, if the framework's adapter has set it.
    """

    def __init__(self) -> None:
        self.read_queue: Callable[[], tuple[str, int]] | None = None
        self._last: Probe | None = None
        self._moved_at = 0.0

    def complete(self, probe: Probe, frames: _stack.Frames) -> Probe:
        """Return `probe` with what is known about the device. `frames` are those of the training thread."""
        now = time.monotonic()
        probe = replace(probe, may_launch=_stack.may_launch(frames))
        if probe != self._last:
            self._last = probe
            self._moved_at = now
        if self.read_queue is None or now < self._moved_at + STILL_SECONDS or _may_connect(probe, frames):
            return probe
        queue, completed = self.read_queue()
        return replace(probe, queue=queue, completed=completed)


def _may_connect(probe: Probe, frames: _stack.Frames) -> bool:
    """Return whether the rank may be creating a communicator."""
    if not _used_groups(probe.collectives) <= _used_groups(probe.collectives_at_boundary):
        return True
    calls = (code.co_name for code, module, _ in frames if module == "torch.distributed.distributed_c10d")
    return any(map(_CONNECTS.search, calls))


def _used_groups(counts: Mapping[str, int]) -> set[str]:
    return {group for group, count in counts.items() if count}
