"""Drive pipeline jobs that take turns running short blocks of steps, so that a slow machine affects them alike.

Each stage is a process. It reads a line with the checkpoint `method` and a number of `steps`, runs them, and answers
with a line that has their measurements. Its first line, which nobody requests, says that the program is set up.
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from statistics import fmean
from types import SimpleNamespace
from typing import Any

from _report import Report, ratio
from _service import Service
from _training import Trainer

from baftd.wire.client import Connection
from baftd.wire.messages import PacingStatus, StatusReply, StatusRequest

__all__ = ["BLOCK_STEPS", "STAGES", "Pipeline", "Step", "add_overhead", "note_strategy", "snapshot_interval"]

STAGES = 2
BLOCK_STEPS = 4
"""Measured steps per block. One more comes first, in which the stages fall into step and background work starts."""
Step = dict[str, Any]
"""What one stage has recorded in one step."""


class Pipeline:
    """The stages of one job."""

    def __init__(self, cleanup: ExitStack, environs: Sequence[Mapping[str, str]], **spec: Any) -> None:
        """Start a stage in each environment. `cleanup` ends them."""
        self._stages = []
        for environ in environs:
            self._stages.append(Trainer(SimpleNamespace(environ=environ), **spec))
            cleanup.callback(self._stages[-1].close)
        self._replies = [stage.lines() for stage in self._stages]
        self.blocks: list[list[tuple[Step, ...]]] = []
        """The steps of each call of `time_block`, including the first one, which is not measured."""

    def wait(self) -> list[tuple[Step, ...]]:
        """Wait for the set-up or the current block, and return its steps."""
        return list(zip(*(next(replies)["steps"] for replies in self._replies), strict=True))

    def run(self, method: str, steps: int) -> list[tuple[Step, ...]]:
        """Run a block, and return its steps."""
        for stage in self._stages:
            stage.proceed(json.dumps({"method": method, "steps": steps}))
        return self.wait()

    def time_block(self, method: str, *, steps: int = BLOCK_STEPS, interval: int = 1) -> float:
        """Run a block, and return the mean seconds per step of the first stage, which begins and ends each step.

        The measured steps are a multiple of the snapshot `interval`, so that they have their share of the snapshots.
        """
        block = self.run(method, 1 + interval * math.ceil(steps / interval))
        self.blocks.append(block)
        return fmean(stages[0]["seconds"] for stages in block[1:])


def _read_pacing(service: Service) -> PacingStatus | None:
    with Connection(service.socket, connect_timeout=5.0) as connection:
        status = connection.request(StatusRequest(), 10.0)
    assert isinstance(status, StatusReply)
    return status.jobs[0].pacing


def snapshot_interval(service: Service) -> int:
    """Return the interval that the daemon has chosen for its only job."""
    pacing = _read_pacing(service)
    return pacing.interval if pacing else 1


def note_strategy(report: Report, service: Service, label: str) -> None:
    """Note how the daemon copies its only job's snapshots, and why."""
    if pacing := _read_pacing(service):
        report.note(f"{label}: strategy {pacing.rung}: {pacing.why}")


def add_overhead(
    report: Report, name: str, times: Sequence[float], plain: Sequence[float], method: str, goal: float | None = None
) -> None:
    """Report a method's overhead, from its mean step time in each round and that of the job without checkpoints."""
    report.warn_if_noisy(name, plain)
    value, error = ratio(times, plain, fmean)
    report.add(
        name, (100 * (value - 1), 100 * error), unit="%", goal=goal, better="lower",
        how=f"{method}; mean step time in {len(times)} blocks, relative to {fmean(plain):.2f} s without checkpoints",
    )  # fmt: skip
