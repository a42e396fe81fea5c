"""Estimate how long a restart would read a dataset again.

Prefetching hides that time from the training loop. But a replay is no faster than the pipeline's busiest thread or
worker, whose CPU time is also known with data sinking.
"""

from __future__ import annotations

import multiprocessing
import os
from contextlib import suppress
from time import monotonic

from baft_client.process._data_restore import ReplayEstimate
from baft_mindspore._state._pipeline import Pipeline
from baftd.system.procfs import stat_fields
from baftd.telemetry import Logger

SAMPLE_SECONDS = 10.0


class ReplayCost:
    """Warns once the batches that MindSpore cannot skip have taken long to load."""

    def __init__(self, log: Logger) -> None:
        self._estimate = ReplayEstimate(lambda event, note: log.warning(event, note=note))
        self._sampled_at, self._pass = monotonic(), 0
        self._busy: dict[str, float] = {}

    def step(self, pipeline: Pipeline, position: int, *, sinks: bool) -> None:
        """Count the loading up to batch `position`."""
        if monotonic() < self._sampled_at + SAMPLE_SECONDS or not pipeline.size:
            return
        before, self._busy, self._sampled_at = self._busy, _cpu_seconds(pipeline.threads), monotonic()
        busiest = max((now - before.get(task, now) for task, now in self._busy.items()), default=0.0)
        if reason := pipeline.explain_replay(unrolls=not sinks):
            self._estimate.add(max(busiest, pipeline.waited), reason)
        previous, self._pass = self._pass, position * (1 if sinks else pipeline.passes) // pipeline.size
        pipeline.waited = 0.0
        if previous != self._pass and not pipeline.always_rereads and pipeline.is_countable(position):
            self._estimate.reset()


def _cpu_seconds(threads: set[str]) -> dict[str, float]:
    """Return the CPU time of each of these threads and of each worker process."""
    tasks = [str(child.pid) for child in multiprocessing.active_children()]
    tasks += [f"self/task/{thread}" for thread in threads]
    seconds = {}
    for task in tasks:
        with suppress(OSError):  # /proc hides it, or no descriptor is free
            if fields := stat_fields(task):
                seconds[task] = sum(map(int, fields[11:13])) / os.sysconf("SC_CLK_TCK")
    return seconds
