"""Save the last step of a job, and end its `baftd run` on every node, spares included.

Each `baftd run` exits with 125. The command works on any host with the cluster's settings and
secrets, and the job ends even if the command is interrupted. Exits with 5 if the save has failed.
"""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING

from baftd.cli.common.options import add_json, add_settings, duration_argument, job_name, print_json
from baftd.cli.common.render import print_line, print_stderr
from baftd.errors import Degraded

if TYPE_CHECKING:
    from baftd.supervision.model.account import Entry


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments, which `restart` shares."""
    parser.add_argument("--job", type=job_name, required=True, help="the job")
    parser.add_argument(
        "--timeout", type=duration_argument, default="30 min", metavar="DURATION", help="how long to wait [30 min]"
    )
    add_json(parser)
    add_settings(parser, ["run_dir"])


def run(arguments: argparse.Namespace) -> int:
    """Cancel the job, and print what was saved."""
    from baftd.cli.common.job_request import JobRequest
    from baftd.supervision.model.incident import CANCELED_STATUS

    job, end = arguments.job, JobRequest(arguments).run(_find_end)
    keep_nodes = f"Keep its nodes running until `baftd list --job {job}` shows the step that you need as durable."
    if end.status not in (0, CANCELED_STATUS) or end.evidence:
        raise Degraded(
            f"job {job} has ended with status {end.status}: {'; '.join(end.evidence or [end.reason]).rstrip('.')}.",
            hint=keep_nodes,
        )
    if arguments.json:
        print_json("cancel", {"job": job, "status": end.status, "step": end.step, "saved": end.action})
    else:
        what = "was canceled" if end.status else "had finished by itself"
        print_line(f"Job {job} {what}: {end.action.rstrip('.') or '`baftd list` shows its checkpoints'}.")
    if not end.action:  # Its members were lost before they could report.
        print_stderr(f"no `baftd run` of job {job} has reported its last save, which may be unfinished. {keep_nodes}")
    return 0


def _find_end(accounts: list[list[Entry]]) -> Entry | None:
    """Return the worst end, once every account has one."""
    from baftd.supervision.model.account import END
    from baftd.supervision.model.incident import CANCELED_STATUS

    ends = [one for entries in accounts if (one := next((e for e in entries if e.kind == END), None))]
    if len(ends) < len(accounts):
        return None
    return max(ends, key=lambda one: (one.status not in (0, CANCELED_STATUS), bool(one.evidence), bool(one.action)))
