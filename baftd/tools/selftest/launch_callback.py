"""Time MindSpore's launch callback, verify the checkpoints that it guards, and record the result for `auto`."""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import replace
from typing import Literal, NamedTuple

from baftd.errors import BaftError, Degraded
from baftd.tools.selftest.comparison import Comparison, compare
from baftd.tools.selftest.record import Record, identify_node, record_result
from baftd.tools.selftest.runner import RunOptions, run_selftest, run_trials
from baftd.tools.selftest.verdict import Finding, judge

__all__ = ["Verdict", "judge_failures", "record_verdict", "try_callback"]


class Verdict(NamedTuple):
    """See `Record`."""

    outcome: Literal["passed", "failed", "unusable"]
    reason: str = ""
    slowdown: float = 0.0


def try_callback(options: RunOptions, trials: int) -> tuple[Comparison, Verdict]:
    """Run `trials` trials each way, then GRAPH mode's rounds with the callback."""
    comparison = compare(run_trials(options, trials), options.settings.overhead_budget)
    if comparison.problem:
        return comparison, Verdict("unusable", comparison.problem)
    with_callback = replace(
        options,
        settings=replace(options.settings, launch_callback=True),
        progress=lambda phase: options.progress(f"launch_callback: {phase}"),
    )
    try:
        result = run_selftest(with_callback, framework="mindspore", graph_only=True)
    except BaftError as error:
        return comparison, Verdict("unusable", error.message)
    findings = judge(result.rounds, options.steps, launch_callback=True)
    if (verdict := judge_failures(findings)) is not None:
        return comparison, verdict
    for finding in findings:
        if finding.name == "launch_callback":
            return comparison, Verdict("unusable", finding.text)
    return comparison, Verdict("passed", slowdown=comparison.slowdown)


def judge_failures(findings: Sequence[Finding]) -> Verdict | None:
    """Return the verdict if a round has failed. Snapshots that were only late or too few are no lasting failure."""
    failures = [finding for finding in findings if finding.state == "fail"]
    if not failures:
        return None
    worst = min(failures, key=lambda finding: finding.may_be_load)
    return Verdict("unusable" if worst.may_be_load else "failed", f"{worst.name}: {worst.text}")


def record_verdict(verdict: Verdict, device: str) -> bool:
    """Record the verdict of a test on `device`. Return False if a job on this node would train on another type.

    Raises:
        Degraded: The record cannot be written.
    """
    try:
        node = identify_node(os.environ)
        if node is None or node.device != device:
            return False
        record = Record(node=node, outcome=verdict.outcome, reason=verdict.reason, slowdown=verdict.slowdown)
        record_result(record, os.environ)
    except OSError as error:
        hint = "Set XDG_CACHE_HOME to a writable directory."
        raise Degraded(f"the result cannot be recorded: {error}.", hint=hint) from error
    return True
