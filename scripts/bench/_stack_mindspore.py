"""MindSpore's stacks: the PanGu example under `Model.train`, and Llama under MindFormers' Trainer.

_mindspore_pipeline.py describes the measurement. A byte counts as copied in a bubble while a Receive kernel runs.
"""

from __future__ import annotations

import argparse
import shutil
from importlib.metadata import distributions
from pathlib import Path

from _blocks import add_overhead
from _mindspore_pipeline import PANGU, Program, add_default, bytes_in_gaps, measure
from _report import Report
from _stacks import Unavailable, add_snapshots, alternation_seconds

from scripts.harness.frameworks import framework_directory

__all__ = ["add_options", "bench"]

OWN = "async_model_checkpoint"
MINDFORMERS = [framework_directory(name) for name in ("mindformers-2.0", "mindformers")]
LLAMA = Program("llama", "ranks/mindformers_pipeline.py", (OWN,), MINDFORMERS)


def add_options(parser: argparse.ArgumentParser) -> None:
    """Add this stack's options."""
    parser.add_argument(
        "--mindspore-traces", type=Path, metavar="DIR", help="write the traces mindspore.json and mindformers.json here"
    )


def bench(report: Report, options: argparse.Namespace) -> None:
    """Report the figures of both programs."""
    if not any(distributions(name="mindspore")) or not shutil.which("g++"):
        raise Unavailable("it needs MindSpore and g++. Run scripts/test.sh --prepare")
    if options.mindspore_traces:
        options.mindspore_traces.mkdir(parents=True, exist_ok=True)
    _bench_program(report, options, "mindspore", PANGU._replace(savers=(OWN,)), "ModelCheckpoint")
    if all((path / ".installed").exists() for path in MINDFORMERS):
        _bench_program(report, options, "mindformers", LLAMA, "CheckpointMonitor")
    else:
        report.note("mindformers was not measured: it is not installed. Run scripts/test.sh --prepare")


def _bench_program(report: Report, options: argparse.Namespace, stack: str, program: Program, saver: str) -> None:
    width, forward, settle = (64, 0.01, 2) if options.quick else (512, 0.04, 10)
    trace = options.mindspore_traces and options.mindspore_traces / f"{stack}.json"
    seconds = alternation_seconds(options)
    measured = measure(
        report, program, options.disk, width=width, forward=forward, seconds=seconds, settle=settle, trace=trace
    )
    steps = [[stage for stage in stages if "copies" in stage] for stages in measured.steps]
    copied = [(sum(map(bytes_in_gaps, shards)), sum(shard["bytes"] for shard in shards)) for shards in steps]
    add_snapshots(report, stack, copied)
    plain = measured.times["none"]
    add_overhead(report, f"{stack}_overhead_percent", measured.times["pipeline"], plain, "baftd")
    own = f"{saver} with async_save and safetensors at every step"
    add_overhead(report, f"{stack}_own_overhead_percent", measured.times[OWN], plain, own)
    add_default(
        report, measured, overhead=f"{stack}_default_overhead_percent", interval=f"{stack}_default_interval_steps"
    )
    report.note(f"{stack}: baftd has launch_callback, except in the figures named default.")
