"""Save the current step, move a node's ranks to a spare, and wait until the node can be shut down.

The command works on any host of the cluster, for jobs under `baftd run --nnodes`. The drain continues if the command is
interrupted. The node gets no node rank until `baftd readmit`.
"""

from __future__ import annotations

import argparse
import time
from contextlib import closing

from baftd.cli.commands import readmit
from baftd.cli.common.interrupt import on_interrupt
from baftd.cli.common.options import duration_argument, print_json, resolve_settings
from baftd.cli.common.progress_display import ProgressLine
from baftd.cli.common.render import print_line
from baftd.cli.common.route import Route
from baftd.errors import BaftError, Degraded, TryAgain, Unreachable
from baftd.text.display import format_age

_POLL_INTERVAL = 0.25


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument("--force", action="store_true", help="drain even if the job must then wait for another node")
    parser.add_argument(
        "--timeout", type=duration_argument, default="30 min", metavar="DURATION", help="how long to wait [30 min]"
    )
    readmit.add_arguments(parser)


def run(arguments: argparse.Namespace) -> int:
    """Drain the node, and wait until no job needs its memory."""
    node = arguments.name
    job_flag = f" --job {arguments.job}" if arguments.job else ""
    with on_interrupt(
        f"The drain continues if `baftd nodes` shows it. Keep {node} running, and repeat this command to wait for it. "
        f"`baftd readmit {node}{job_flag}` lets the node return."
    ):
        return _drain(arguments)


def _drain(arguments: argparse.Namespace) -> int:
    from baftd.wire.messages.roster import RosterReply, RosterRequest

    node, route, began = arguments.name, Route(resolve_settings(arguments), arguments.job), time.monotonic()
    request = RosterRequest(arguments.job, "drain", node, arguments.force)
    running = {job: one.phase != "over" for job, one in route.ask(request, RosterReply).rosters.items()}
    jobs = sorted(running, key=lambda job: (not running[job], job))
    with closing(ProgressLine(silent=arguments.json)) as progress:
        for job in jobs:
            while obstacle := _obstacle(route, job, node, was_running=running[job]):
                if time.monotonic() - began >= arguments.timeout:
                    raise TryAgain(
                        f"job {job} still needs node {node} after {format_age(arguments.timeout)}: {obstacle}.",
                        hint="The drain continues. Keep the node running, and repeat this command to wait for it.",
                    )
                progress.show(f"job {job}: {obstacle}", 0, 0)
                time.sleep(_POLL_INTERVAL)
    seconds = time.monotonic() - began
    if arguments.json:
        print_json("drain", {"node": node, "jobs": jobs, "seconds": seconds})
    else:
        print_line(f"Node {node} was drained from job {', '.join(jobs)} in {format_age(seconds)}.")
        print_line(f"It can be shut down, unless other jobs use it. `baftd readmit {node}` lets it return.")
    return 0


def _obstacle(route: Route, job: str, node: str, *, was_running: bool) -> str:
    """Return what the drain waits for, or an empty string if it is complete."""
    from baftd.inspection.roles import describe_run
    from baftd.wire.messages.roster import RosterReply, RosterRequest

    try:
        roster = route.ask(RosterRequest(job), RosterReply).rosters.get(job)
    except Unreachable as error:
        return error.message.rstrip(".")
    if roster is None:
        return "its nodes have yet to report to Redis again"
    if (eviction := roster.evicted.get(node)) is None:
        raise BaftError(f"node {node} was readmitted to job {job} meanwhile.", hint="Do not shut it down.")
    if was_running and roster.result[0] == roster.run and roster.result[1]:
        hint = f"See the output of `baftd run`. To start the job on this node again, run `baftd readmit {node}`."
        raise Degraded(f"job {job} has failed during the drain: {roster.result[2]}.", hint=hint)
    if eviction.has_moved:
        return ""
    if roster.phase == "over":
        raise Degraded(
            f"job {job} is not running and its newest step is not durable, so it still needs the memory of {node}.",
            hint=f"Keep the node running. Start the job on other nodes, or run `baftd save --job {job}` if there is a "
            "durable tier, and then repeat this command.",
        )
    if (status := describe_run(roster)).state == "waiting":
        return status.detail
    if roster.generation > eviction.generation:
        return f"attempt {roster.attempts} has yet to protect a step without the node"
    return "the ranks are saving their last step and restarting"
