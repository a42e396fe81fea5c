"""Keep a checkpoint until it is unpinned.

The newest step in memory is written to the durable tier first.
"""

from __future__ import annotations

import argparse

from baftd.cli.common.management import add_common_arguments, send
from baftd.cli.common.options import print_json, reply_fields, step_number
from baftd.cli.common.render import print_line


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument("step", type=step_number, metavar="STEP", help="the step to keep")
    parser.add_argument("--label", help="name the pin; a label that is already in use moves to this step")
    add_common_arguments(parser)


def run(arguments: argparse.Namespace) -> int:
    """Pin the step and print the result."""
    from baftd.checkpoint.model.ids import check_pin_label
    from baftd.wire.messages import PinReply, PinRequest

    label = "" if arguments.label is None else check_pin_label(arguments.label)
    job, step = arguments.job, arguments.step
    if label:
        undo = f"pin the label's previous step again, or run `baftd unpin --job {job} --label {label}`"
    else:
        undo = f"run `baftd unpin {step} --job {job}`"
    reply = send(
        arguments,
        PinRequest(job, step, arguments.epoch, label),
        PinReply,
        change=f"pinning step {step} of job {job}",
        advice=f"`baftd list --job {job}` shows the result. To undo it, {undo}.",
    )
    if arguments.json:
        print_json("pin", reply_fields(reply))
        return 0
    print_line(
        f"Pinned step {reply.step} (fencing epoch {reply.epoch}) of job {reply.job}{f' as {label}' if label else ''}."
    )
    if reply.previous_step is not None:
        print_line(f"The label moved from step {reply.previous_step}.")
    return 0
