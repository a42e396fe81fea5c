"""Create a new job from a full, independent copy of one checkpoint.

The source job may keep running.
"""

from __future__ import annotations

import argparse

from baftd.cli.common.labels import list_from_daemon, resolve_label
from baftd.cli.common.management import add_common_arguments, send
from baftd.cli.common.options import job_name, print_json, reply_fields, resolve_settings, step_number
from baftd.cli.common.render import print_line
from baftd.display import format_bytes


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    which = parser.add_mutually_exclusive_group(required=True)
    which.add_argument("--step", type=step_number, help="the step to copy")
    which.add_argument("--label", help="copy the checkpoint that is pinned with this label")
    parser.add_argument("--as", dest="new_job", type=job_name, metavar="NEW", required=True, help="name of the new job")
    add_common_arguments(parser)


def run(arguments: argparse.Namespace) -> int:
    """Fork the job and print the result."""
    from baftd.wire.messages import ForkReply, ForkRequest

    resolve_label(arguments, lambda: list_from_daemon(resolve_settings(arguments), arguments.job))
    reply = send(arguments, ForkRequest(arguments.job, arguments.step, arguments.new_job, arguments.epoch), ForkReply)
    if arguments.json:
        print_json("fork", reply_fields(reply))
        return 0
    print_line(
        f"Forked step {reply.step} (fencing epoch {reply.epoch}) of job {reply.job} as {reply.new_job} "
        f"({format_bytes(reply.bytes)})."
    )
    if reply.diverged:
        print_line(
            f"It has diverged. To resume from it anyway: `baftd restore --job {reply.new_job} --step {reply.step}`."
        )
    else:
        print_line(f'Train with job="{reply.new_job}" to resume from it.')
    return 0
