"""List the nodes of the jobs under `baftd run --nnodes`, with their roles, node ranks and recent changes."""

from __future__ import annotations

import argparse

from baftd.cli.common.options import add_json, add_settings, job_name, print_json, resolve_settings
from baftd.cli.common.render import print_line, print_table, print_wrapped
from baftd.errors import BaftError
from baftd.text.display import format_age


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments, which `drain` and `readmit` share."""
    parser.add_argument("--job", type=job_name, help="only this job [all jobs]")
    add_json(parser)
    add_settings(parser, ["run_dir"])


def run(arguments: argparse.Namespace) -> int:
    """Print the nodes of each job."""
    from msgspec import to_builtins

    from baftd.cli.common.route import Route
    from baftd.inspection.account import public_account
    from baftd.inspection.incidents import incident_title, select_incident
    from baftd.inspection.roles import describe_run, run_outcome
    from baftd.wire.messages.roster import RosterReply, RosterRequest

    reply = Route(resolve_settings(arguments), arguments.job).ask(RosterRequest(arguments.job), RosterReply)
    if arguments.job and not reply.rosters:
        raise BaftError(f"job {arguments.job} has not run with --nnodes.", hint="`baftd nodes` lists those that have.")
    if arguments.json:
        jobs = {
            job: to_builtins(describe_run(one, reply.now))
            | {"events": [{"at": at, "text": text} for _, at, text in one.events]}
            | {"incident": to_builtins(select_incident(one))}
            | {"account": public_account(one.account), "outcome": run_outcome(one)}
            for job, one in reply.rosters.items()
        }
        print_json("nodes", {"jobs": jobs})
        return 0
    if not reply.rosters:
        print_line("No job has run with `baftd run --nnodes`. `baftd status` lists the daemons of the cluster.")
    for job, roster in sorted(reply.rosters.items()):
        status, nnodes = describe_run(roster, reply.now), ":".join(map(str, sorted(set(roster.nnodes))))
        state = run_outcome(roster) or status.state
        print_wrapped(f"{job}   {state}, attempt {status.attempt}, --nnodes {nnodes}   {status.detail}")
        if status.size_note:
            print_wrapped(status.size_note, indent=2)
        if (incident := select_incident(roster)) and incident.is_ongoing:
            print_wrapped(f"{incident_title(incident)}: {incident.reason}", indent=2)
        if rows := [(n.name, n.label, "" if n.node_rank is None else str(n.node_rank), n.reason) for n in status.nodes]:
            print_table(("node", "role", "node rank", "reason"), rows, right=["node rank"])
        for _, at, text in roster.events:
            print_wrapped(f"{format_age(max(0.0, reply.now - at))} ago: {text}", indent=2)
        print()
    return 0
