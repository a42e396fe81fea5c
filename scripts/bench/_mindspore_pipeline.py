"""Measure snapshots in a pipeline that MindSpore partitions, and that the auto-parallel harness executes on CPUs.

Three equal jobs take turns running blocks of steps. One has baftd and its launch callback, and one has baftd on default
settings. The third has neither and keeps MindSpore's fastest launch path, so the comparison includes everything that
`launch_callback` costs. Its blocks either save nothing or use the framework's checkpoint at every step.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from itertools import chain, pairwise
from pathlib import Path
from statistics import fmean, median_low
from typing import Any, NamedTuple

from _blocks import BLOCK_STEPS, STAGES, Pipeline, Step, add_overhead, note_strategy, snapshot_interval
from _effects import overlap
from _report import Report, interleave, median, ratio
from _service import ROOT, Service

sys.path.append(str(ROOT))

from baftd.system.cgroups import usable_cores
from scripts.harness.auto_parallel import environment

__all__ = ["PANGU", "Measurement", "Program", "add_default", "bench_pipeline", "bytes_in_gaps", "measure"]

MICRO_BATCHES = 4
DESCRIPTIONS = {
    "pipeline": "baftd with launch_callback",
    "default": "baftd without launch_callback",
    "model_checkpoint": "ModelCheckpoint with safetensors at every step",
    "async_model_checkpoint": "the same with async_save='thread'",
}
BUSY_CORES = 3 * STAGES
"""Cores that a job needs with MindSpore's default launch queue, for which one thread per rank spins during the step."""


class Program(NamedTuple):
    """A rank script that uses `ranks/mindspore_blocks.py`."""

    job: str
    script: str
    savers: Sequence[str]
    """The methods that use the framework's own checkpoint."""
    packages: Sequence[Path] = ()
    """Additional directories to import from."""


PANGU = Program("pangu", "ranks/mindspore_pipeline.py", ("model_checkpoint", "async_model_checkpoint"))


class Measurement(NamedTuple):
    """The result of `measure`."""

    times: dict[str, list[float]]
    """For each method, the mean step time of each block."""
    steps: list[tuple[Step, ...]]
    """The steps of the job with `launch_callback`."""
    default_steps: list[tuple[Step, ...]]


def _start_job(stack: ExitStack, program: Program, environ: Mapping[str, str], disk: Path, **spec: Any) -> Pipeline:
    scratch = stack.enter_context(tempfile.TemporaryDirectory(prefix="baftd-bench-", dir=disk))
    harness = environment(scratch, threads=2)
    paths = [harness["PYTHONPATH"], environ["PYTHONPATH"], *map(str, program.packages)]
    harness["PYTHONPATH"] = os.pathsep.join(paths)
    harness["REGISTER_PATH"] = str(ROOT / "adapters/baft_mindspore/integrations/mindformers")
    harness["LOCAL_DEFAULT_PATH"] = scratch  # for MindFormers' log files
    environs = [{**environ, **harness, "RANK_ID": str(rank), "RANK_SIZE": str(STAGES)} for rank in range(STAGES)]
    return Pipeline(stack, environs, script=program.script, scratch=scratch, **spec)


def bytes_in_gaps(step: Step) -> float:
    """Return the bytes copied while a Receive kernel ran. A copy that is partly inside one counts in proportion."""
    shares = overlap([(begin, max(end, begin + 1)) for begin, end, _ in step["copies"]], step["gaps"])
    return float(sum(share * nbytes for share, (_, _, nbytes) in zip(shares, step["copies"], strict=True)))


def measure(
    report: Report, program: Program, disk: Path, *, width: int, forward: float, seconds: float, settle: int,
    trace: Path | None = None,
) -> Measurement:  # fmt: skip
    """Run a program's three jobs.

    Args:
        report: Receives the notes.
        program: What the ranks run.
        disk: The directory for checkpoint files.
        width: The width of the network.
        forward: Seconds that a stage sleeps in a micro-batch's forward pass. Backward sleeps twice as long.
        seconds: How long to measure.
        settle: Unmeasured steps in which the daemon's planner converges.
        trace: The file for `baftd trace` of the job with `launch_callback`.
    """
    sys.path.sort(key=lambda entry: Path(entry) == Path(__file__).parent)  # mindspore.py would shadow the framework
    spec = {"width": width, "forward": forward, "micro_batches": MICRO_BATCHES, "seconds": seconds}
    runtime = {}
    if usable_cores() < BUSY_CORES:
        runtime["MS_DEV_RUNTIME_CONF"] = "new_pipeline:False"
        report.note(f"{program.job}: all jobs set new_pipeline:False, for lack of cores for threads that spin.")
    with ExitStack() as stack:
        services, jobs = {}, {}
        for name, settings in (("pipeline", {"launch_callback": "true"}), ("default", {})):
            services[name] = stack.enter_context(Service(durable=disk, settings={"interval": "auto", **settings}))
            jobs[name] = _start_job(stack, program, services[name].environ | runtime, disk, job=program.job, **spec)
        plain = _start_job(stack, program, Service.plain_environ() | runtime, disk, job="", **spec)
        for job in (*jobs.values(), plain):
            job.wait()
        for method in ("none", *program.savers):
            plain.run(method, 1)
        for name, job in jobs.items():
            job.run(name, settle)

        def time_block(name: str) -> float:
            if name in jobs:
                return jobs[name].time_block(name, interval=snapshot_interval(services[name]))
            return plain.time_block(name, steps=1 if name in program.savers else BLOCK_STEPS)

        methods = {name: partial(time_block, name) for name in (*jobs, "none", *program.savers)}
        times = interleave(methods, 0, warm_up=0, seconds=seconds)
        for name, service in services.items():
            note_strategy(report, service, f"{program.job}, {DESCRIPTIONS[name]}")
        if trace:
            command = [sys.executable, "-m", "baftd.cli.main", "trace", "-o", str(trace)]
            subprocess.run(command, env=services["pipeline"].environ, stdout=sys.stderr, timeout=60, check=True)
    report.note(
        f"Simulated device time of {program.job}: {STAGES} stages with {MICRO_BATCHES} micro-batches sleep for "
        f"{3 * forward * (MICRO_BATCHES + STAGES - 1):.2f} s of a {fmean(times['none']):.2f} s step. "
        f"Each method ran {len(times['none'])} blocks. The framework's checkpoint writes "
        f"{fmean(stage['file_bytes'] for stage in plain.blocks[-1][-1]) / 1e6:.0f} MB per stage."
    )
    steps = list(chain.from_iterable(jobs["pipeline"].blocks))
    if gates := {stage["gate"] for stages in steps for stage in stages if "gate" in stage} - {"launch_callback"}:
        raise RuntimeError(f"expected the launch callback, got gates {gates}. Run baftd selftest --framework mindspore")
    return Measurement(times, steps, list(chain.from_iterable(jobs["default"].blocks)))


def bench_pipeline(report: Report, disk: Path, **sizes: Any) -> None:
    """Report each method's overhead in PanGu, and how often and where baftd copies. `sizes` are those of `measure`."""
    measured = measure(report, PANGU, disk, **sizes)
    _add_snapshots(report, measured.steps)
    _add_interval(report, "interval_pipeline_steps", measured.steps, goal=1.0)
    times = measured.times
    add_overhead(report, "overhead_pipeline_percent", times["pipeline"], times["none"], DESCRIPTIONS["pipeline"], 1.0)
    add_default(report, measured, overhead="overhead_default_percent", interval="interval_default_steps")
    for method in PANGU.savers:
        add_overhead(report, f"overhead_{method}_percent", times[method], times["none"], DESCRIPTIONS[method])


def add_default(report: Report, measured: Measurement, *, overhead: str, interval: str) -> None:
    """Report the overhead and the snapshot interval without `launch_callback`, under these names."""
    _add_interval(report, interval, measured.default_steps)
    add_overhead(report, overhead, measured.times["default"], measured.times["none"], DESCRIPTIONS["default"])


def _add_interval(report: Report, name: str, steps: Sequence[tuple[Step, ...]], goal: float | None = None) -> None:
    saved = [number for number, stages in enumerate(steps) if all("copies" in stage for stage in stages)]
    if len(saved) < 2:
        report.note(f"No {name}: {len(saved)} of {len(steps)} steps had a snapshot. Run on a quieter machine.")
        return
    report.add(
        name, (median_low(b - a for a, b in pairwise(saved)), 0.0), unit="steps", goal=goal, better="lower",
        how=f"median distance of snapshots; {len(saved)} of {len(steps)} steps had one",
    )  # fmt: skip


def _add_snapshots(report: Report, steps: Sequence[tuple[Step, ...]]) -> None:
    if not (shards := [stage for stages in steps for stage in stages if "copies" in stage]):
        return
    sizes = [shard["bytes"] for shard in shards]
    report.add(
        "in_receive_gaps_percent", ratio([100 * bytes_in_gaps(shard) for shard in shards], sizes, fmean), unit="%",
        goal=95.0, better="higher", how=f"bytes copied while a Receive ran, of {fmean(sizes) / 1e6:.0f} MB per stage",
    )  # fmt: skip
    report.add(
        "held_ms_pipeline", median([shard["held_ms"] for shard in shards]), unit="ms", goal=1.0, better="lower",
        how="stall per snapshot, at the step boundary and the staging barrier",
    )  # fmt: skip
