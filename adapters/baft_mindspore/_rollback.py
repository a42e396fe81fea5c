"""Keep training that is rolled back inside the process from being saved under the wrong step.

A job's steps only increase within an attempt, and the daemon resumes from the highest one. A rollback therefore needs a
new attempt, which is a restart.
"""

from __future__ import annotations

import os
import re
from numbers import Integral

from baftd.errors import UsageError

__all__ = ["check_step_count", "check_step_number", "refuse_in_process_recovery"]

_IN_PROCESS_RECOVERY = re.compile(r"(?:UCE|ARF|HCCE)\s*:\s*1|TRE\s*:\s*[12]")
"""The flags of MS_ENABLE_TFT with which `Model` catches an error and trains again from an earlier or repaired state.

MindSpore's Python code looks for substrings such as "UCE:1", and its runtime gets the pairs with whitespace removed.
This matches whatever enables either.
"""


def refuse_in_process_recovery() -> None:
    """Raise UsageError if MS_ENABLE_TFT enables a feature that recovers without restarting the process."""
    found = _IN_PROCESS_RECOVERY.findall(os.environ.get("MS_ENABLE_TFT", ""))
    if flags := ", ".join(dict.fromkeys("".join(flag.split()) for flag in found)):
        raise UsageError(
            f"MS_ENABLE_TFT enables {flags}, with which MindSpore rolls training back or repairs it inside the "
            "process. baftd cannot follow that, and its checkpoints would hold the wrong step.",
            hint=f"Remove {flags} from MS_ENABLE_TFT, and restart the job after a failure, for example with "
            "`baftd run`. TTP and TSP can stay.",
        )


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
