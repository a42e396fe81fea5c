"""List checkpoints, newest first, with the tiers that store them."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING

from baftd.cli.common.options import (
    add_json,
    add_settings,
    connect,
    job_name,
    print_json,
    reply_fields,
    request_reply,
    resolve_settings,
)
from baftd.cli.common.render import print_line, print_stderr, print_table
from baftd.display import format_bytes
from baftd.errors import Degraded

if TYPE_CHECKING:
    from baftd.wire.messages import CheckpointRow, ListReply


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `baftd list`."""
    parser.add_argument("--job", type=job_name, help="list only this job")
    add_json(parser)
    add_settings(parser, ["run_dir"])


def run(arguments: argparse.Namespace) -> int:
    """Query the daemon and print the checkpoints."""
    from baftd.wire.messages import ListReply, ListRequest

    settings = resolve_settings(arguments)
    with connect(settings) as connection:
        reply = request_reply(connection, ListRequest(job=arguments.job), ListReply)
    code = Degraded.exit_code if reply.durable_problem else 0
    if arguments.json:
        print_json("checkpoints", reply_fields(reply))
        return code
    warn_durable_unreadable(reply)
    warn_unreachable_nodes(reply.absent)
    if not reply.rows:
        where = " in memory" if reply.durable_problem else ""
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
        ["job", "step", "epoch", "state", "tiers", "parts", "size", "path or reason"],
        rows,
        right=["step", "epoch", "parts", "size"],
    )
    return code


def describe_state(row: CheckpointRow) -> str:
    """Return a checkpoint's state with its pins. "in use" marks one that baftd keeps only until a newer one exists."""
    if not row.pins:
        return row.state + (" (in use)" if row.pinned else "")
    labels = ", ".join(name for name in row.pins if name not in ("", f"step-{row.step}.e{row.epoch}"))
    return f"{row.state} (pinned: {labels})" if labels else f"{row.state} (pinned)"


def warn_unreachable_nodes(nodes: str) -> None:
    """Warn that the memory of `nodes` could not be inspected. Do nothing if `nodes` is empty."""
    if nodes:
        print_stderr(
            f"the in-memory checkpoints on {nodes} are unknown. If these machines are up, run `baftd start` on them."
        )


def warn_durable_unreadable(reply: ListReply) -> None:
    """Warn if the durable tier could not be read, in which case the reply has no durable checkpoints."""
    if reply.durable_problem:
        print_stderr(f"only in-memory checkpoints are listed: {reply.durable_problem}")
