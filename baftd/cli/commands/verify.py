"""Read the bytes of checkpoints again and compare them with their digests.

Exit code 4 when a shard is not what its digest says; that checkpoint is quarantined and not offered any more. Exit code
5 when the durable tier could not be asked: what lies in memory is read all the same.
"""

from __future__ import annotations

import argparse

from baftd.cli.commands.list_ import warn_of_absent
from baftd.cli.common.options import (
    ProgressLine,
    add_json,
    add_settings,
    ask,
    connect,
    fields_of,
    job_name,
    print_json,
    settings_of,
    step_number,
)
from baftd.cli.common.render import complain, say
from baftd.errors import Degraded, VerificationFailed


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Arguments of `baftd verify`."""
    parser.add_argument("step", nargs="?", type=step_number, metavar="STEP", help="only this step [all]")
    parser.add_argument("--job", type=job_name, required=True)
    parser.add_argument("--epoch", type=step_number, help="only this epoch")
    add_json(parser)
    add_settings(parser, ["run_dir"])


def run(arguments: argparse.Namespace) -> int:
    """Ask the daemon and print a line a shard."""
    from baftd.wire.messages import VerifyReply, VerifyRequest

    settings = settings_of(arguments)
    progress = ProgressLine(silent=arguments.json)
    request = VerifyRequest(job=arguments.job, step=arguments.step, epoch=arguments.epoch)
    with connect(settings) as connection:
        try:
            reply = ask(connection, request, VerifyReply, timeout=120, progress=progress)
        finally:
            progress.close()
    code = 0 if reply.ok else VerificationFailed.exit_code
    if reply.durable_problem:
        code = code or Degraded.exit_code
    if arguments.json:
        print_json("verification", fields_of(reply))
        return code
    for line in reply.lines:
        say(line)
    if not reply.ok:
        say("Damaged: see the lines above; `baftd list` shows what is left.")
    else:
        whole = "All that lies in memory is verified." if reply.durable_problem else "All verified."
        say(whole if reply.lines else "Nothing was read: no whole shard lies on this node.")
    if reply.none_whole and not reply.durable_problem:
        say("None of these steps can be restored: shards are missing. `baftd restore --dry-run` says where they were.")
    if reply.elsewhere:
        say(f"Not read: what is in {' and in '.join(reply.elsewhere)}. `baftd verify` there does it.")
    warn_of_absent(reply.absent)
    if reply.durable_problem:
        complain(f"the durable tier could not be asked, so what lies there is not verified: {reply.durable_problem}")
    return code
