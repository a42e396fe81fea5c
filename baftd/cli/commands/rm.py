"""Permanently remove one checkpoint, or a whole job, from all tiers on all nodes."""

from __future__ import annotations

import argparse
import sys
from typing import TYPE_CHECKING

from baftd.cli.common.interrupt import on_interrupt
from baftd.cli.common.management import add_common_arguments, send
from baftd.cli.common.options import print_json, reply_fields, step_number
from baftd.cli.common.render import print_line, print_stderr, print_table
from baftd.errors import BaftError, UsageError
from baftd.text.display import format_bytes

if TYPE_CHECKING:
    from baftd.wire.messages import RemoveReply


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument("--step", type=step_number, help="remove only this step [the whole job]")
    parser.add_argument("-y", "--yes", action="store_true", help="do not ask for confirmation")
    parser.add_argument("--dry-run", action="store_true", help="only print what would be removed")
    parser.add_argument("--force", action="store_true", help="remove pinned checkpoints too")
    parser.add_argument("--ignore-offline", action="store_true", help="skip offline nodes that will not return")
    add_common_arguments(parser)


def run(arguments: argparse.Namespace) -> int:
    """Confirm the removal, carry it out and print the result."""
    if not (arguments.yes or arguments.dry_run):
        _confirm(arguments)
    reply = _remove(arguments, dry_run=arguments.dry_run)
    if arguments.json:
        print_json("rm", reply_fields(reply))
    else:
        _print(reply)
    return 0


def _remove(arguments: argparse.Namespace, *, dry_run: bool) -> RemoveReply:
    from baftd.wire.messages import RemoveReply, RemoveRequest

    request = RemoveRequest(
        job=arguments.job,
        step=arguments.step,
        epoch=arguments.epoch,
        dry_run=dry_run,
        force=arguments.force,
        ignore_offline=arguments.ignore_offline,
    )
    subject = f"job {request.job}" if request.step is None else f"step {request.step} of job {request.job}"
    advice = f"This cannot be undone. If `baftd list --job {request.job}` keeps showing it, repeat the command."
    return send(arguments, request, RemoveReply, change="" if dry_run else f"removing {subject}", advice=advice)


@on_interrupt("Nothing was removed.")
def _confirm(arguments: argparse.Namespace) -> None:
    preview = _remove(arguments, dry_run=True)
    if arguments.json or sys.stdin is None or not sys.stdin.isatty():
        raise UsageError(
            "nothing was removed: --yes is required with --json or without a terminal.",
            hint="--dry-run shows what would be removed.",
        )
    _print(preview)
    sys.stdout.flush()
    print("This cannot be undone. Remove? [y/N] ", end="", file=sys.stderr, flush=True)
    if sys.stdin.readline().strip().lower() not in ("y", "yes"):
        raise BaftError("canceled; nothing was removed.")
    confirmed = {(row.epoch, row.step) for row in preview.checkpoints}
    if any((row.epoch, row.step) not in confirmed for row in _remove(arguments, dry_run=True).checkpoints):
        raise BaftError(f"nothing was removed because job {preview.job} has saved new checkpoints since the prompt.")


def _print(reply: RemoveReply) -> None:
    action = "Would remove" if reply.dry_run else "Removed"
    print_line(f"{action} job {reply.job} and its history." if reply.whole_job else f"{action} from job {reply.job}:")
    if reply.checkpoints:
        rows = [
            [str(row.step), str(row.epoch), "+".join(row.tiers), format_bytes(row.bytes), ", ".join(row.pins) or "-"]
            for row in reply.checkpoints
        ]
        print_table(["step", "fencing epoch", "tiers", "size", "pins"], rows, right=["step", "fencing epoch", "size"])
    if reply.resume_step is not None:
        print_line(f"The next run {'would start' if reply.dry_run else 'starts'} from step {reply.resume_step}.")
    if reply.offline_nodes:
        print_stderr(f"offline nodes keep their part of the job: {', '.join(reply.offline_nodes)}.")
