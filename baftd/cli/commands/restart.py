"""Save the last step of a job, and start a new attempt with the same command, as after a code change.

This does not count as a failure. The command works on any host with the cluster's settings and
secrets, and the job restarts even if the command is interrupted. It waits until the ranks have
resumed, and exits with 5 if the job fails before that.
"""

from __future__ import annotations

import argparse
from functools import partial
from typing import TYPE_CHECKING

from baftd.cli.commands import cancel
from baftd.cli.common.options import print_json
from baftd.cli.common.render import print_line
from baftd.errors import Degraded
from baftd.text.display import pluralize

if TYPE_CHECKING:
    from baftd.supervision.model.account import Entry

add_arguments = cancel.add_arguments


def run(arguments: argparse.Namespace) -> int:
    """Restart the job, and print the step from which it has resumed."""
    from baftd.cli.common.job_request import JobRequest

    job = arguments.job
    step, lost = JobRequest(arguments).run(partial(_find_resume, job))
    if arguments.json:
        print_json("restart", {"job": job, "step": step, "steps_lost": lost})
    else:
        print_line(f"Job {job} was restarted and has resumed from step {step}; {pluralize(lost, 'step')} lost.")
    return 0


def _find_resume(job: str, accounts: list[list[Entry]]) -> tuple[int, int] | None:
    """Return the step and the steps lost, once all nodes have resumed. Raises `Degraded` if the job fails first."""
    from baftd.supervision.model.account import END, PLANNED_KINDS

    resumed = []
    for entries in accounts:
        for index, one in enumerate(entries):
            if one.kind == END and (one.status or not index or entries[index - 1].steps_lost is None):
                hint = "Launch it again to continue."
                raise Degraded(f"job {job} has ended with status {one.status}: {one.reason.rstrip('.')}.", hint=hint)
            if index and one.kind not in (*PLANNED_KINDS, END):  # The first entry is that of the old attempt.
                hint = f"`baftd status --job {job}` shows the evidence, and whether the job tries again."
                raise Degraded(f"the new attempt of job {job} has failed: {one.reason.rstrip('.')}.", hint=hint)
        if (last := next((e for e in reversed(entries) if e.kind != END), None)) and last.steps_lost is not None:
            resumed.append((last.step - last.steps_redone, last.steps_redone))
    return max(resumed) if len(resumed) == len(accounts) else None
