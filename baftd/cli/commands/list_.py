"""List checkpoints, newest first, with the tiers that store them.

On a login host, pass --job to ask a daemon of the cluster. Without any daemon, the durable tier
is read directly: this node's, or the one that --durable-dir or --durable-url names.
Exits with 5 if the list is degraded, for example because Redis is down, and with 6 if no daemon
answers and neither flag is given.
"""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING

from baftd.cli.common.options import (
    add_json,
    add_settings,
    job_name,
    print_json,
    reply_fields,
)
from baftd.cli.common.render import print_line, print_stderr, print_table
from baftd.cli.common.route import Route
from baftd.cli.common.source import SOURCE_SETTINGS, CheckpointSource
from baftd.errors import Degraded
from baftd.text.display import format_bytes

if TYPE_CHECKING:
    from baftd.wire.messages import CheckpointRow, ListReply


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `baftd list`."""
    parser.add_argument("--job", type=job_name, help="list only this job")
    add_json(parser)
    add_settings(parser, SOURCE_SETTINGS)


def run(arguments: argparse.Namespace) -> int:
    """Print the checkpoints."""
    from baftd.wire.messages import ListReply, ListRequest

    source, job = CheckpointSource(arguments), arguments.job
    route = Route(source.settings, job)
    if not source.settings.redis or route.is_node:  # Other nodes may be unable to read this one's durable_dir.
        reply = source.list_checkpoints()
    else:
        reply = source.query(lambda: route.ask(ListRequest(job), ListReply), lambda tier: tier.list_checkpoints(job))
    code = Degraded.exit_code if reply.durable_problem else source.exit_code
    origin = source.json_fields(reply.durable_problem)
    if not source.is_direct:
        code, origin = route.check_daemon() or code, origin | route.json_fields()
    if arguments.json:
        print_json("checkpoints", reply_fields(reply) | origin)
        return code
    warn_durable_unreadable(reply, source)
    warn_unreachable_nodes(reply.absent)
    if not reply.rows:
        where = " in memory" if reply.durable_problem else ""
        where = f" in {source.settings.durable_place}" if source.is_direct else where
        print_line(f"No checkpoint{where}{f' of job {arguments.job}' if arguments.job else ''}.")
        return code
    rows = [
        [
            row.job,
            str(row.step),
            str(row.epoch),
            describe_state(row),
            "+".join(row.tiers) or "-",
            f"{row.parts}/{row.world}",
            format_bytes(row.bytes),
            row.reason or row.path,
        ]
        for row in reply.rows
    ]
    print_table(
        ["job", "step", "fencing epoch", "state", "tiers", "parts", "size", "path or reason"],
        rows,
        right=["step", "fencing epoch", "parts", "size"],
    )
    return code


def describe_state(row: CheckpointRow) -> str:
    """Return a checkpoint's state with its pins. "in use" marks one that baftd keeps only until a newer one exists."""
    state = row.state + (", inexact" if row.inexact else "")
    if not row.pins:
        return state + (" (in use)" if row.pinned else "")
    labels = ", ".join(name for name in row.pins if name not in ("", f"step-{row.step}.e{row.epoch}"))
    return f"{state} (pinned: {labels})" if labels else f"{state} (pinned)"


def warn_unreachable_nodes(nodes: str) -> None:
    """Warn that the memory of `nodes` could not be inspected. Do nothing if `nodes` is empty."""
    if nodes:
        print_stderr(
            f"the in-memory checkpoints on {nodes} are unknown. If these machines are up, run `baftd start` on them."
        )


def warn_durable_unreadable(reply: ListReply, source: CheckpointSource) -> None:
    """Warn if the durable tier could not be read, in which case the reply lacks durable checkpoints."""
    if reply.durable_problem:
        effect = "some jobs are not listed" if source.is_direct else "only in-memory checkpoints are listed"
        print_stderr(f"{effect}: {reply.durable_problem}")
