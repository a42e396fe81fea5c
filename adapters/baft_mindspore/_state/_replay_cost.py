"""Estimate how long a restart would read a dataset again.

Prefetching hides that time from the training loop. But a replay is no faster than the pipeline's busiest thread or
worker, whose CPU time is also known with data sinking.

The estimate misses storage latency that prefetching hides, the earlier epochs of an iterable source, and code that
turns out to need a replay under `repeat`.
"""

from __future__ import annotations

import multiprocessing
import os
from collections.abc import Mapping
from contextlib import suppress
from time import monotonic
from typing import Any

from baft_client.process import _data_restore
from baft_mindspore._state._pipeline import Pipeline
from baftd.system.procfs import stat_fields
from baftd.telemetry import Logger

SAMPLE_SECONDS = 10.0


class ReplayCost:
    """Warns once the batches that MindSpore cannot skip have taken long to load, and adds up the time of all."""

    def __init__(self, log: Logger) -> None:
        self._estimate = _data_restore.ReplayEstimate(lambda event, note: log.warning(event, note=note))
        self._sampled_at, self._pass = monotonic(), 0
        self._busy: dict[str, float] = {}
        self.batches = 0
        """The batches whose loading `seconds` includes."""
        self.seconds = 0.0

    @property
    def is_short(self) -> bool:
        """Return True if loading those batches again would take under a minute."""
        return self.seconds < _data_restore.SLOW_REPLAY

    def state_dict(self) -> dict[str, object]:
        """Return the totals as plain data."""
        return {"batches": self.batches, "seconds": self.seconds}

    def load(self, saved: Mapping[str, Any]) -> None:
        """Continue from the result of `state_dict`. An empty mapping begins again."""
        self.batches = int(saved.get("batches", 0))
        self.seconds = float(saved.get("seconds", 0.0))

    def step(self, pipeline: Pipeline, position: int, batches: int, *, sinks: bool) -> None:
        """Count the loading of `batches` more batches, up to batch `position`."""
        self.batches += batches
        if monotonic() < self._sampled_at + SAMPLE_SECONDS or not pipeline.size:
            return
        before, self._busy, self._sampled_at = self._busy, _cpu_seconds(pipeline.threads), monotonic()
        busiest = max((now - before.get(task, now) for task, now in self._busy.items()), default=0.0)
        self.seconds += max(busiest, pipeline.waited)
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
