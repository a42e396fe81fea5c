"""Let an evicted or drained node take part in its jobs again. It returns as a spare, so no job is restarted."""

from __future__ import annotations

import argparse

from baftd.cli.commands import nodes
from baftd.cli.common.options import print_json, resolve_settings
from baftd.cli.common.render import print_line
from baftd.cli.common.route import Route


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments, which `drain` shares."""
    parser.add_argument("name", type=_node_name, metavar="NODE", help="the node, as `baftd nodes` lists it")
    nodes.add_arguments(parser)


def run(arguments: argparse.Namespace) -> int:
    """Readmit the node, and print its role in each job."""
    from baftd.inspection.roles import describe_run
    from baftd.wire.messages.roster import RosterReply, RosterRequest

    node, route = arguments.name, Route(resolve_settings(arguments), arguments.job)
    rosters = route.ask(RosterRequest(arguments.job, "readmit", node), RosterReply).rosters
    if arguments.json:
        print_json("readmit", {"node": node, "jobs": sorted(rosters)})
        return 0
    for job, roster in rosters.items():
        role = next((one.role for one in describe_run(roster).nodes if one.name == node), "lost")
        note = "Start the job's `baftd run` on it" if role == "lost" else f"Its role is: {role}"
        print_line(f"Node {node} is admitted to job {job}. {note}.")
    return 0


def _node_name(text: str) -> str:
    if not (0 < len(text) <= 255 and text.isprintable()):
        raise argparse.ArgumentTypeError(f"{text[:80]!r} is not a node name; `baftd nodes` lists them")
    return text
