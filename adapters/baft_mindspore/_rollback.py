"""Keep training that is rolled back inside the process from being saved under the wrong step.

A job's steps only increase within an attempt, and the daemon resumes from the highest one. A rollback therefore needs a
new attempt, which is a restart.
"""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from numbers import Integral

from baftd.errors import UsageError

__all__ = ["check_step_count", "check_step_number", "refuse_in_process_recovery"]

_IN_PROCESS_RECOVERY = re.compile(r"(?:UCE|ARF|HCCE)\s*:\s*1|TRE\s*:\s*[12]")
"""The flags of MS_ENABLE_TFT with which `Model` catches an error and trains again from an earlier or repaired state.

MindSpore's Python code looks for substrings such as "UCE:1", and its runtime gets the pairs with whitespace removed.
This matches whatever enables either.
"""
_MINDCLUSTER_VARIABLE = "MINDX_TASK_ID"
"""MindCluster's operator sets this in the pods of an AscendJob."""
_MINDCLUSTER_FLAGS = ("ARF:1", "HCCE:1", "UCE:1")
"""The refused flags that the operator adds to MS_ENABLE_TFT."""


def refuse_in_process_recovery() -> None:
    """Raise UsageError if MS_ENABLE_TFT enables a feature that recovers without restarting the process."""
    found = _IN_PROCESS_RECOVERY.findall(os.environ.get("MS_ENABLE_TFT", ""))
    if flags := list(dict.fromkeys("".join(flag.split()) for flag in found)):
        raise UsageError(
            f"MS_ENABLE_TFT enables {', '.join(flags)}, with which MindSpore rolls training back or repairs it inside "
            "the process. baftd cannot follow that, and its checkpoints would hold the wrong step.",
            hint=_format_remedy(flags),
        )


def _format_remedy(flags: Sequence[str]) -> str:
    """Return how to turn off `flags`, in the place where they were set."""
    is_ascend_job = _MINDCLUSTER_VARIABLE in os.environ
    injected = [flag for flag in flags if is_ascend_job and flag in _MINDCLUSTER_FLAGS]
    own = [flag for flag in flags if flag not in injected]
    sentences = []
    if injected:
        sources = "the annotation `recover-strategy`"
        if "ARF:1" in injected:
            sources += " and any label `subHealthyStrategy: hotSwitch`"
        sentences.append(
            f"Unless you set {', '.join(injected)} yourself, MindCluster's operator did. Remove {sources} from the "
            "AscendJob, then delete the job and create it again."
        )
    if own:
        sentences.append(f"Remove {', '.join(own)} from MS_ENABLE_TFT. TTP and TSP can stay.")
    sentences.append("To recover from a failure, restart the job, for example with `baftd run`.")
    return " ".join(sentences)


def check_step_number(previous: int, now: int) -> None:
    """Raise UsageError if the `cur_step_num` of a running `Model.train` has decreased."""
    if now < previous:
        raise UsageError(
            f"cur_step_num went back from {previous} to {now} during Model.train. baftd cannot follow a rollback "
            "inside the process, so it has saved nothing since.",
            hint="Restart the job to continue from its last checkpoint. A callback that reloads earlier weights must "
            "leave cur_step_num unchanged.",
        )


def check_step_count(count: object) -> None:
    """Raise UsageError if `count`, the argument of `step()`, is not a number of steps."""
    if not isinstance(count, Integral) or int(count) < 0:
        raise UsageError(
            f"invalid step(count=): expected a non-negative integer, got {count!r}.",
            hint="A job's steps cannot go back inside the process. To roll back, restart the job.",
        )
