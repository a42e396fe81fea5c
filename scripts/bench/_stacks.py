"""Measure a training stack's pipeline: without checkpoints, with baftd, and with its own asynchronous checkpoint.

Two equal jobs take turns, as _blocks.py describes. One has baftd, which chooses its interval. A third job uses the
stack's own checkpoint at every step. It runs last and alone, because its writes outlast a block.

A byte counts as copied in a bubble if baftd's trace puts it in a window and the rank's own record shows no simulated
device work at that time.
"""

from __future__ import annotations

import argparse
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path
from statistics import fmean, median
from typing import Any

from _blocks import STAGES, Pipeline, Step, add_overhead, note_strategy, snapshot_interval
from _effects import overlap
from _ports import free_port
from _report import Report, interleave, ratio
from _service import Service

from baftd.scheduling.events import Event, EventKind, unpack_events
from baftd.wire.client import Connection
from baftd.wire.messages import TraceReply, TraceRequest

__all__ = ["Unavailable", "add_snapshots", "alternation_seconds", "measure"]

OWN_BLOCKS = 4
"""The stack's own checkpoint costs so much that a few blocks suffice."""
MAX_STEPS = 20_000
"""The length of the programs' training, which no run reaches."""
_COPIES = (EventKind.COPY_INSIDE, EventKind.COPY_OUTSIDE, EventKind.COPY_FENCE)
Trace = dict[tuple[int, int], list[Event]]
"""Events by (rank, step), from that step boundary to the next."""


class Unavailable(Exception):
    """A stack cannot run here. The message says what to install or pass."""


def _start_job(cleanup: ExitStack, environ: Mapping[str, str], disk: Path, **spec: Any) -> Pipeline:
    """Start stages that use `ranks/stack_recorder.py`, and wait until they are set up."""
    scratch = cleanup.enter_context(tempfile.TemporaryDirectory(prefix="baftd-bench-", dir=disk))
    group = {
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": str(free_port()),
        "WORLD_SIZE": str(STAGES),
        "GLOO_SOCKET_IFNAME": "lo",
    }
    environs = [{**environ, **group, "RANK": str(rank), "LOCAL_RANK": str(rank)} for rank in range(STAGES)]
    job = Pipeline(cleanup, environs, scratch=scratch, steps=MAX_STEPS, **spec)
    job.wait()
    return job


def alternation_seconds(options: argparse.Namespace) -> float:
    """Return how long the methods of one program take turns."""
    return 0.0 if options.quick else 60.0 * float(options.minutes)


def measure(report: Report, stack: str, options: argparse.Namespace, *, settle: int, own: str, **spec: Any) -> None:
    """Run the jobs of a PyTorch stack, and report its figures.

    Args:
        report: Receives the results.
        stack: The prefix of the results' names.
        options: The command line.
        settle: Unmeasured steps in which baftd's planner converges.
        own: Describes the stack's own asynchronous checkpoint.
        spec: The ranks' `script`, relative to this directory, and further entries of their spec.
    """
    seconds = alternation_seconds(options)
    spec = {**spec, "job": stack, "seconds": seconds}
    with ExitStack() as cleanup:
        plain = _start_job(cleanup, Service.plain_environ(), options.disk, method="none", **spec)
        service = cleanup.enter_context(Service(durable=options.disk, settings={"interval": "auto"}))
        saved = _start_job(cleanup, service.environ, options.disk, method="baftd", **spec)
        saved.run("baftd", settle)
        plain.run("none", settle)  # Periodic work, such as torchtitan's garbage collection, then falls in one round.
        trace: Trace = {}

        def time_saved_block() -> float:
            step_seconds = saved.time_block("baftd", interval=snapshot_interval(service))
            trace.update(_read_trace(service, stack))  # the daemon keeps only recent steps
            return step_seconds

        methods = {"none": lambda: plain.time_block("none"), "baftd": time_saved_block}
        times = interleave(methods, 0, seconds=seconds)
        saved.run("baftd", 2)  # a step's events reach the daemon at a later boundary
        trace.update(_read_trace(service, stack))
        note_strategy(report, service, stack)
        measured_steps = [stages for block in saved.blocks for stages in block[1:]]
        add_snapshots(report, stack, [_copied_bytes(trace, stages) for stages in measured_steps])
        add_overhead(report, f"{stack}_overhead_percent", times["baftd"], times["none"], "baftd")

        saving_itself = _start_job(cleanup, Service.plain_environ(), options.disk, method="own", **spec)
        baseline = times["none"][-OWN_BLOCKS:]
        own_times = [saving_itself.time_block("own") for _ in baseline]
        add_overhead(report, f"{stack}_own_overhead_percent", own_times, baseline, own)


def _read_trace(service: Service, job: str) -> Trace:
    with Connection(service.socket, connect_timeout=5.0) as connection:
        reply = connection.request(TraceRequest(job=job), 30.0)
    assert isinstance(reply, TraceReply)
    return {(step.rank, step.step): list(unpack_events(step.events)) for step in reply.steps}


def _copied_bytes(trace: Trace, stages: Sequence[Step]) -> tuple[float, float]:
    """Return the bytes that all stages copied in one step's bubbles, and in the whole step."""
    inside = total = 0.0
    for rank, step in enumerate(stages):
        if (rank, step["boundary"]) not in trace:
            raise RuntimeError(f"the daemon's trace lacks step {step['boundary']} of rank {rank}")
        copies = [event for event in trace[rank, step["boundary"]] if event.kind in _COPIES]
        spans = [(copy.begin, max(copy.end, copy.begin + 1)) for copy in copies]
        for copy, busy in zip(copies, overlap(spans, step["busy"]), strict=True):
            total += copy.amount
            inside += copy.amount * (1 - busy) if copy.kind == EventKind.COPY_INSIDE else 0.0
    return inside, total


def add_snapshots(report: Report, stack: str, steps: Sequence[tuple[float, float]]) -> None:
    """Report how often and where baftd copied, from each step's (bytes in bubbles, all bytes), summed over ranks."""
    saved = [step for step in steps if step[1]]
    report.add(
        f"{stack}_snapshots_per_step", (len(saved) / len(steps), 0.0), unit="", goal=None, better="higher",
        how=f"{len(saved)} of {len(steps)} steps had a snapshot; the daemon leaves some out to measure its own cost",
    )  # fmt: skip
    if not saved:
        report.note(f"{stack}: no measured step had a snapshot. Run on a quieter machine.")
        return
    gaps = [later - earlier for earlier, later in pairwise(index for index, step in enumerate(steps) if step[1])]
    report.add(
        f"{stack}_interval_steps", (median(gaps or [len(steps)]), 0.0), unit="", goal=1.0, better="lower",
        how="median number of steps from one snapshot to the next, with the automatic interval",
    )  # fmt: skip
    inside, sizes = zip(*saved, strict=True)
    report.add(
        f"{stack}_bubble_percent", ratio([100 * nbytes for nbytes in inside], sizes, fmean), unit="%", goal=95.0,
        better="higher", how=f"bytes copied in bubbles, of {fmean(sizes) / 1e6:.0f} MB per snapshot of all ranks",
    )  # fmt: skip
