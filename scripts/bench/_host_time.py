"""Measure the Python time that a model with many tensors costs the training thread, as it would on any device."""

from __future__ import annotations

import contextlib
from pathlib import Path

from _report import Report, median, ratio
from _service import Service
from _training import Trainer

from baft_client.loop import FENCE_CHECK_STEPS

__all__ = ["STANDBY_SETTINGS", "bench_host_time"]

STEP_SECONDS = 0.47
STANDBY_MS = 1e3 * STEP_SECONDS * 0.005
"""Standby snapshots stay on while they take at most half of the default overhead budget."""
STANDBY_SETTINGS = {"interval": "1000000 steps", "overhead_budget": "50%"}
"""The large budget keeps standby snapshots on, whatever they cost."""


def bench_host_time(report: Report, *, rounds: int, quick: bool, disk: Path) -> None:
    """Report the time of a snapshot and of a standby snapshot, relative to `state_dict()` on model and optimizer."""

    def measure(settings: dict[str, str], *, standby: bool) -> dict[str, list[float]]:
        with Service(durable=disk, settings=settings) as service:
            # The first steps also check for writes after a manual fence(), which reads every tensor once more.
            work, warmup = (0.01, 6) if quick else (STEP_SECONDS, FENCE_CHECK_STEPS)
            job = Trainer(
                service, script="ranks/many_tensors.py", warmup=warmup, rounds=rounds, work=work, standby=standby
            )
            with contextlib.closing(job):
                (seconds,) = job.lines()
                return seconds

    seconds = measure({"interval": "1 step"}, standby=False)
    report.add("state_dict_ratio", ratio(seconds["baftd"], seconds["state_dict"]), unit="", goal=0.7, better="lower",
               how="step() and fence() of a 24-layer GPT-2 with tiny tensors, relative to state_dict()")  # fmt: skip
    report.add("floor_state_dict_ratio", ratio(seconds["floor"], seconds["state_dict"]), unit="", goal=None,
               better="lower", how="the same for only the reads that the mutation checks need")  # fmt: skip
    seconds = measure(STANDBY_SETTINGS, standby=True)
    report.add("standby_state_dict_ratio", ratio(seconds["baftd"], seconds["state_dict"]), unit="", goal=0.5,
               better="lower", how="the same for a step that only stages a standby snapshot")  # fmt: skip
    report.add("standby_floor_state_dict_ratio", ratio(seconds["floor"], seconds["state_dict"]), unit="", goal=None,
               better="lower", how="the same for only the reads that the mutation checks need")  # fmt: skip
    report.add("standby_ms", median([1e3 * one for one in seconds["baftd"]]), unit="ms", goal=STANDBY_MS,
               better="lower", how=f"standby time; the goal keeps it on with {STEP_SECONDS} s steps")  # fmt: skip
