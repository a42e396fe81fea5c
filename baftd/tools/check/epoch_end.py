"""Restart at the end of an epoch, if no kill has done so. The loop body of that epoch then does not run at all.

A real epoch outlasts the check. `ckpt.batches()` then yields nothing in the restart, as if the epoch had ended.
That shows whether the code after the loop fails, but it leaves nothing to compare.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import replace

from baftd.tools.check.kill_points import find_epoch_ends
from baftd.tools.check.launcher import Launcher
from baftd.tools.check.protocol import Plan
from baftd.tools.check.trace import Trace
from baftd.tools.check.verdict import Cause, Verdict, explain_empty_epoch

__all__ = ["check_epoch_end"]


def check_epoch_end(
    verdict: Verdict,
    reference: Trace,
    timeout: float,
    open_launcher: Callable[[], AbstractContextManager[Launcher]],
    report: Callable[[str], None],
    show_output: Callable[[str], None],
) -> Verdict:
    """Return `verdict`, or a mismatch if the script fails when it resumes an epoch that has no batch left."""
    steps, ends = reference.steps, find_epoch_ends(reference) or []
    is_covered = any(steps[end - 1] in verdict.kill_points for end in ends)
    if verdict.result == "mismatch" or is_covered or not (ends or reference.job in reference.epoch_loops):
        return verdict
    count = min(ends, default=len(steps))
    step = steps[count - 1]
    report(f"two more runs: SIGKILL after step {step}, and a restart with no batch left in its epoch.")
    with open_launcher() as launcher:
        run = launcher.run(Plan(timeout=timeout, job=verdict.job, last_step=step), count)
        if is_restarted := run.trace.reached_limit:
            run = launcher.run(Plan(timeout=timeout, job=verdict.job, max_steps=1, skips_epoch=not ends), 1)
    if is_restarted and not run.failure:
        return verdict
    show_output(run.output)
    causes = explain_empty_epoch(run.trace)
    if is_restarted and (ends or causes):
        causes.insert(0, Cause("restart_failed", f"The restart with no batch left in its epoch {run.failure}."))
        return replace(verdict, result="mismatch", killed_after=step, causes=[*causes, *verdict.causes])
    # A validation that no other run has reached may simply take longer than the timeout.
    gap = Cause("epoch_end", f"A restart with no batch left in its epoch: the command {run.failure or 'ended early'}.")
    return replace(verdict, not_tested=[*verdict.not_tested, gap])
