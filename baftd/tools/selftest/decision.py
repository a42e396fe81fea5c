"""Decide whether a MindSpore trainer on this node uses the launch callback.

Trainers, `baftd run`, `baftd doctor` and `baftd selftest` all ask here. The callback only changes when a rank copies
its own snapshot, so the nodes of a job need not agree.
"""

from __future__ import annotations

import re
import time
from collections.abc import Mapping
from typing import NamedTuple

from baftd.settings import Settings
from baftd.system.deadline import call_with_deadline
from baftd.text.advice import SELFTEST_ADVICE
from baftd.tools.selftest.record import NodeKind, Record, Retry, cache_dir, identify_node, read_record

__all__ = ["MIN_CORES_FOR_CALLBACKS", "Decision", "decide"]

MIN_CORES_FOR_CALLBACKS = 12
"""With fewer cores, MindSpore defaults to one dispatch thread and runs no launch callbacks."""
_SLOW_PATH = {
    "MS_ENABLE_CKPT_D2H_ASYNC": re.compile(r"\A1\Z"),
    "MS_DEV_RUNTIME_CONF": re.compile(r"\bhigh_performance_mode:(False|false)\b"),
}
"""The values with which MindSpore leaves its fast launch path. baftd refuses the features of MS_ENABLE_TFT that do."""


class Decision(NamedTuple):
    """Whether the callback is used. `reason` is a clause that follows "because"."""

    is_on: bool
    reason: str
    advice: str = ""
    untested: NodeKind | None = None
    """The kind of this node, if it has no result or an expired one, and a test would decide."""


def decide(settings: Settings, environ: Mapping[str, str]) -> Decision:
    """Return the decision for a trainer with these settings and variables."""
    if settings.launch_callback is not None:
        return Decision(settings.launch_callback, f"`launch_callback` is {settings.shown('launch_callback')}")
    try:
        node = identify_node(environ)
        if node is None:
            return Decision(False, "MindSpore is not installed in baftd's Python environment", SELFTEST_ADVICE)
        record = call_with_deadline(cache_dir(environ), lambda: read_record(node, environ))
    except OSError as error:
        advice = "Set XDG_CACHE_HOME to a writable directory."
        return Decision(False, f"the result of the selftest cannot be read: {error}", advice)
    has_failed = record is not None and record.outcome == "failed"
    for variable, pattern in _SLOW_PATH.items():
        if pattern.search(environ.get(variable, "")) and not has_failed:
            return Decision(True, f"{variable} has already turned off MindSpore's fast launch path")
    if record is None:
        return Decision(False, "it has not been tested on this kind of node", SELFTEST_ADVICE, untested=node)
    return _judge(record, settings.overhead_budget)


def _judge(record: Record, overhead_budget: float) -> Decision:
    if record.outcome != "passed":
        advice = "To test again, run `baftd selftest --framework mindspore` while the devices are idle."
        if isinstance(record.retry, Retry):
            date = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(record.retry.after))
            advice += f" Otherwise, `baftd run` tests again before a new msrun job after {date}."
        untested = record.node if record.has_expired else None
        return Decision(False, f"it did not pass the selftest: {record.reason.rstrip('.')}", advice, untested)
    cost = f"slowed the selftest's steps by {record.slowdown:.1%}"
    if record.slowdown > overhead_budget:
        advice = "To use it at that cost, set BAFTD_LAUNCH_CALLBACK=true."
        return Decision(False, f"it {cost}, more than the `overhead_budget` of {overhead_budget:.1%}", advice)
    return Decision(True, f"it gave exact checkpoints and {cost}")
