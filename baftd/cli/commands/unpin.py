"""Remove all pins of a step, or one label.

The retention policy applies again to a checkpoint that has no pin left.
"""

from __future__ import annotations

import argparse

from baftd.cli.common.management import add_common_arguments, send
from baftd.cli.common.options import print_json, reply_fields, step_number
from baftd.cli.common.render import print_line, print_stderr
from baftd.errors import UsageError


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument(
        "step", type=step_number, metavar="STEP", nargs="?", help="the step to unpin; optional with --label"
    )
    parser.add_argument("--label", help="remove only this pin")
    add_common_arguments(parser)


def run(arguments: argparse.Namespace) -> int:
    """Remove the pins and print them."""
    from baftd.wire.messages import UnpinReply, UnpinRequest

    if arguments.label == "":
        raise UsageError("--label is empty.", hint="Name the pin to remove.")
    request = UnpinRequest(arguments.job, arguments.step, arguments.epoch, arguments.label or "")
    job = arguments.job
    advice = f"`baftd list --job {job}` shows the result. `baftd pin` undoes it, until retention deletes the step."
    reply = send(arguments, request, UnpinReply, change=f"unpinning a step of job {job}", advice=advice)
    if arguments.json:
        print_json("unpin", reply_fields(reply))
        return 0
    for pin in reply.pins:
        print_line(f"Removed pin {pin.name} from step {pin.step} (fencing epoch {pin.epoch}) of job {reply.job}.")
    if reply.offline_nodes:
        print_stderr(f"offline nodes with a disk of their own keep the pin: {', '.join(reply.offline_nodes)}.")
    return 0
