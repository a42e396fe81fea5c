"""torchtitan's Trainer for stacks.py."""

from __future__ import annotations

import argparse
from importlib.util import find_spec

from _report import Report
from _stacks import Unavailable, measure

from scripts.harness.frameworks import framework_directory


def add_options(parser: argparse.ArgumentParser) -> None:
    """Add no option: the package has the program."""


def bench(report: Report, options: argparse.Namespace) -> None:
    """Measure two 1F1B stages with four micro-batches."""
    packages = framework_directory("torchtitan")
    if not packages.exists() and find_spec("torchtitan") is None:
        raise Unavailable("install torchtitan, or run scripts/test.sh --prepare")
    layers, forward, settle = (2, 0.02, 4) if options.quick else (6, 0.05, 16)
    measure(
        report, "torchtitan", options, script="ranks/torchtitan_pipeline.py", settle=settle,
        own="async_mode=async at every step", packages=str(packages), layers=layers, forward=forward,
    )  # fmt: skip
