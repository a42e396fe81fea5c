"""Free the shared memory of finished or expired jobs, and sweep leftovers from the durable tier.

A checkpoint that exists only in memory is persisted first. If that is not possible it is kept,
unless --force is given.

Exits with 5 if the durable tier could not be read.
"""

from __future__ import annotations

import argparse

from baftd.cli.common.management import send
from baftd.cli.common.options import (
    add_json,
    add_settings,
    job_name,
    print_json,
    reply_fields,
)
from baftd.cli.common.render import print_line, print_stderr
from baftd.errors import Degraded
from baftd.text.display import format_bytes


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `baftd gc`."""
    parser.add_argument("--dry-run", action="store_true", help="only print what would be removed")
    parser.add_argument("--job", type=job_name, help="clean up only this job")
    parser.add_argument("--force", action="store_true", help="also destroy checkpoints that exist only in memory")
    add_json(parser)
    add_settings(parser, ["run_dir"])


def run(arguments: argparse.Namespace) -> int:
    """Run garbage collection in the daemon and print one line for each item."""
    from baftd.wire.messages import GcReply, GcRequest

    request = GcRequest(dry_run=arguments.dry_run, job=arguments.job, force=arguments.force)
    change = "" if arguments.dry_run else "freeing memory and removing leftovers"
    advice = "This cannot be undone. `baftd gc --dry-run` shows what remains."
    reply = send(arguments, request, GcReply, change=change, advice=advice, timeout=120)
    code = Degraded.exit_code if reply.durable_problem else 0
    if arguments.json:
        print_json("gc", {**reply_fields(reply), "dry_run": arguments.dry_run})
        return code
    for line in reply.lines:
        print_line(line)
    if not reply.lines:
        print_line("Nothing to remove.")
    elif arguments.dry_run:
        print_line(f"{format_bytes(reply.bytes)} would be freed.")
    else:
        print_line(f"{format_bytes(reply.bytes)} freed.")
    if reply.durable_problem:
        print_stderr(f"the durable tier could not be cleaned up: {reply.durable_problem}")
    return code
