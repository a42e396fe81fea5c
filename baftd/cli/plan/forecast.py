"""Flags and output for the forecast of `baftd plan`. The figures come from `baftd.tools.plan.forecast`."""

from __future__ import annotations

import argparse
from dataclasses import asdict, fields
from functools import partial
from typing import Any

from baftd.cli.common.options import parse_argument
from baftd.cli.common.render import print_line
from baftd.cli.plan.sources import count_argument
from baftd.errors import UsageError
from baftd.settings import parse_rate
from baftd.text.display import format_age, format_bytes
from baftd.tools.plan.bubbles import NO_PIPELINE
from baftd.tools.plan.forecast import Forecast, NodeHardware

_RATES = {
    "network_rate": "rate of a node's link to other nodes",
    "disk_rate": "rate at which each node writes to the durable tier while all nodes do",
    "memory_rate": "memory bandwidth of a node",
}
_LIMITS = {
    "budget": "the shortest within the overhead budget",
    "setting": "as configured",
    "commit": "because a snapshot takes {commit} to commit",
    "memory": "because the memory allows only one snapshot per replication",
}


def add_forecast_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the flags that describe a node's hardware."""
    group = parser.add_argument_group("node hardware (with --forward-ms or --step-ms)")
    for name, text in _RATES.items():
        group.add_argument(
            _flag(name), type=partial(parse_argument, parse_rate), metavar="RATE",
            help=f"{text} [{_format_rate(getattr(NodeHardware, name))}]",
        )  # fmt: skip
    group.add_argument(
        "--cores", type=count_argument, metavar="N", help=f"cores that a daemon may use [{NodeHardware.cores}]"
    )
    group.add_argument(
        "--bounce-buffers", action="store_true",
        help="the accelerator cannot pin shared memory, as with Ascend on Linux 5.10 or older",
    )  # fmt: skip


def read_hardware(arguments: argparse.Namespace) -> NodeHardware:
    """Return the hardware that the flags describe. Raise `UsageError` if one is invalid or would have no effect."""
    given = {one.name: value for one in fields(NodeHardware) if (value := getattr(arguments, one.name)) is not None}
    for name, value in given.items():
        if not value:
            raise UsageError(f"{_flag(name)} must be greater than 0.")
        if arguments.step_ms is None and arguments.forward_ms is None:
            raise UsageError(f"{_flag(name)} also requires --forward-ms or --step-ms.")
    if arguments.bounce_buffers and not arguments.accelerator:
        raise UsageError("--bounce-buffers also requires --accelerator.")
    return NodeHardware(**given)


def print_forecast(forecast: Forecast) -> None:
    """Print the forecast, and the hardware that it assumes."""
    rates = ", ".join(f"{_flag(name)} {_format_rate(getattr(forecast.hardware, name))}" for name in _RATES)
    schedule = "" if forecast.schedule == NO_PIPELINE else f" for {forecast.schedule}"
    print_line(f"forecast{schedule}, assuming {rates}, --cores {forecast.hardware.cores}:")
    often = "every step" if forecast.interval_steps == 1 else f"every {forecast.interval_steps:,} steps"
    why = _LIMITS[forecast.limited_by].format(commit=format_age(forecast.commit_seconds))
    print_line(f"  snapshots: {often} ({format_age(forecast.interval_seconds)}), {why}")
    risk = "all training, because neither other nodes nor scheduled durable checkpoints cover a node's loss"
    if forecast.at_risk_seconds is not None:
        seconds = forecast.replication_seconds
        source = "only the durable tier survives" if seconds is None else f"a replication takes {format_age(seconds)}"
        risk = f"a node's loss costs {format_age(forecast.at_risk_seconds)} of training on average; {source}"
    print_line(f"  time at risk: {risk}")
    save = "none without a durable tier"
    if forecast.final_save_seconds is not None:
        save = f"typically {format_age(forecast.final_save_seconds)} from SIGTERM until the last step is durable"
    print_line(f"  final save: {save}")
    bounce = f", including {format_bytes(forecast.bounce_bytes)} of bounce buffers" if forecast.bounce_bytes else ""
    print_line(f"  peak memory: {format_bytes(forecast.peak_memory_bytes)} per node{bounce}")
    if forecast.replication_cpu_seconds:
        print_line(
            f"  daemon CPU: replication keeps {forecast.replication_cores:.1f} cores busy on average "
            f"({forecast.replication_cpu_seconds:.1f} CPU seconds each time)"
        )
    for warning in _warnings(forecast):
        print_line(f"warning: {warning}")


def forecast_document(forecast: Forecast) -> dict[str, Any]:
    """Return the forecast as JSON values."""
    return {**asdict(forecast), "warnings": _warnings(forecast)}


def _warnings(forecast: Forecast) -> list[str]:
    needed, allowed = forecast.delayed_save_seconds, forecast.exit_wait_seconds
    if needed is None or needed <= allowed:
        return []
    problem = f"a final save can take {format_age(needed)}, but exit_wait is {format_age(allowed)}."
    return [f"{problem} Raise exit_wait and the scheduler's grace period."]


def _flag(name: str) -> str:
    return f"--{name.replace('_', '-')}"


def _format_rate(rate: float) -> str:
    return f"{rate / 1e9:g} GB/s"
