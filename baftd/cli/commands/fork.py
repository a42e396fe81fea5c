"""Create a new job from a full, independent copy of one checkpoint.

The source job may keep running.

After a TorchRec job has lost a node without replicas, --partial copies the survivors' newest step,
and takes the lost table rows from the newest complete one. The result is inexact. Run it before
the job starts again, because that discards the survivors' step.
"""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING, TypeVar

from baftd.cli.common.labels import list_from_daemon, resolve_label
from baftd.cli.common.management import add_common_arguments, send
from baftd.cli.common.options import job_name, print_json, reply_fields, resolve_settings, step_number
from baftd.cli.common.render import print_line
from baftd.errors import UsageError
from baftd.text.display import format_bytes, pluralize

if TYPE_CHECKING:
    from baftd.wire.messages import ManagementRequest

R = TypeVar("R")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    which = parser.add_mutually_exclusive_group(required=True)
    which.add_argument("--step", type=step_number, help="the step to copy")
    which.add_argument("--label", help="copy the checkpoint that is pinned with this label")
    which.add_argument("--partial", action="store_true", help="copy the survivors' newest step, with stale table rows")
    parser.add_argument("--as", dest="new_job", type=job_name, metavar="NEW", required=True, help="name of the new job")
    parser.add_argument("--dry-run", action="store_true", help="with --partial: only show what would be stale")
    add_common_arguments(parser)


def run(arguments: argparse.Namespace) -> int:
    """Fork the job and print the result."""
    from baftd.wire.messages import ForkReply, ForkRequest

    if arguments.partial:
        return _fork_partial(arguments)
    if arguments.dry_run:
        raise UsageError("--dry-run requires --partial.")
    resolve_label(arguments, lambda: list_from_daemon(resolve_settings(arguments), arguments.job))
    reply = _send(arguments, ForkRequest(arguments.job, arguments.step, arguments.new_job, arguments.epoch), ForkReply)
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


def _send(arguments: argparse.Namespace, request: ManagementRequest, reply_type: type[R]) -> R:
    new_job = arguments.new_job
    change = "" if arguments.dry_run else f"forking job {arguments.job} as {new_job}"
    advice = f"`baftd list --job {new_job}` shows the result. If that job is new, `baftd rm --job {new_job}` undoes it."
    return send(arguments, request, reply_type, change=change, advice=advice)


def _fork_partial(arguments: argparse.Namespace) -> int:
    from baftd.checkpoint.recovery.planner import format_ranks
    from baftd.wire.messages import PartialForkReply, PartialForkRequest

    if arguments.epoch is not None:
        raise UsageError("--epoch does not apply to --partial, which selects its steps itself.")
    reply = _send(arguments, PartialForkRequest(arguments.job, arguments.new_job, arguments.dry_run), PartialForkReply)
    if arguments.json:
        print_json("partial_fork", reply_fields(reply))
        return 0
    verb = "Would fork" if reply.dry_run else "Forked"
    print_line(f"{verb} step {reply.step} of job {reply.job} as the inexact job {reply.new_job}.")
    print_line(
        f"Lost: {format_ranks(reply.lost_ranks)}. {reply.stale_rows / reply.rows:.1%} of the table rows "
        f"({reply.stale_rows:,} of {reply.rows:,}) and their optimizer state are stale by "
        f"{pluralize(reply.stale_steps, 'step')}."
    )
    for note in reply.notes:
        print_line(note)
    if not reply.dry_run:
        print_line(f'Train with job="{reply.new_job}" to resume from it.')
    return 0
