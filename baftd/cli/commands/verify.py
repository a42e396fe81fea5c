"""Read checkpoints back and compare them with their digests.

Exits with 4 if a shard does not match its digest. That checkpoint is quarantined and no longer
used for restores. Exits with 5 if the durable tier could not be read; checkpoints in memory are
still verified.
"""

from __future__ import annotations

import argparse

from baftd.cli.commands.list_ import warn_unreachable_nodes
from baftd.cli.common.options import (
    ProgressLine,
    add_json,
    add_settings,
    connect,
    job_name,
    print_json,
    reply_fields,
    request_reply,
    resolve_settings,
    step_number,
)
from baftd.cli.common.render import print_line, print_stderr
from baftd.errors import Degraded, VerificationFailed


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `baftd verify`."""
    parser.add_argument("step", nargs="?", type=step_number, metavar="STEP", help="verify only this step [all]")
    parser.add_argument("--job", type=job_name, required=True, help="name of the job")
    parser.add_argument("--epoch", type=step_number, help="verify only this epoch")
    add_json(parser)
    add_settings(parser, ["run_dir"])


def run(arguments: argparse.Namespace) -> int:
    """Run the verification in the daemon and print one line per shard."""
    from baftd.wire.messages import VerifyReply, VerifyRequest

    settings = resolve_settings(arguments)
    progress = ProgressLine(silent=arguments.json)
    request = VerifyRequest(job=arguments.job, step=arguments.step, epoch=arguments.epoch)
    with connect(settings) as connection:
        try:
            reply = request_reply(connection, request, VerifyReply, timeout=120, progress=progress)
        finally:
            progress.close()
    code = 0 if reply.ok else VerificationFailed.exit_code
    if reply.durable_problem:
        code = code or Degraded.exit_code
    if arguments.json:
        print_json("verification", reply_fields(reply))
        return code
    for line in reply.lines:
        print_line(line)
    if not reply.ok:
        print_line("Corruption found: see the lines above. Run `baftd list` to see the remaining checkpoints.")
    else:
        summary = "All in-memory shards verified." if reply.durable_problem else "All verified."
        print_line(summary if reply.lines else "Nothing was verified: this node has no complete shard.")
    if reply.none_whole and not reply.durable_problem:
        print_line(
            "None of these steps can be restored: shards are missing or damaged. "
            "Run `baftd restore --dry-run` for details."
        )
    if reply.elsewhere:
        print_line(f"Not verified: shards in {' and in '.join(reply.elsewhere)}. Run `baftd verify` on those nodes.")
    warn_unreachable_nodes(reply.absent)
    if reply.durable_problem:
        print_stderr(
            f"the durable tier could not be read, so its checkpoints were not verified: {reply.durable_problem}"
        )
    return code
