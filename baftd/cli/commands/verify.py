"""Read checkpoints back and compare them with their digests.

Exits with 4 if a shard does not match its digest. That shard is quarantined and no longer used
for restores, until a later verification finds it intact. Exits with 5 if a file or the durable tier
could not be read; that quarantines nothing, and everything else is still verified.

Without a daemon, the durable tier is read directly and no quarantine changes. While Redis is down,
the same happens and the exit code is 5.
"""

from __future__ import annotations

import argparse
from contextlib import closing
from functools import partial
from typing import TYPE_CHECKING

from baftd.cli.commands.list_ import warn_unreachable_nodes
from baftd.cli.common.interrupt import on_interrupt
from baftd.cli.common.options import add_json, add_settings, ask_daemon, job_name, print_json, reply_fields, step_number
from baftd.cli.common.progress_display import ProgressLine
from baftd.cli.common.render import print_line, print_stderr
from baftd.cli.common.source import SOURCE_SETTINGS, CheckpointSource
from baftd.errors import Degraded, UsageError, VerificationFailed

if TYPE_CHECKING:
    from baftd.inspection.reader import DurableReader
    from baftd.wire.messages import VerifyReply


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `baftd verify`."""
    parser.add_argument("step", nargs="?", type=step_number, metavar="STEP", help="verify only this step [all]")
    parser.add_argument("--job", type=job_name, required=True, help="name of the job")
    parser.add_argument("--epoch", type=step_number, help="verify only this fencing epoch")
    add_json(parser)
    add_settings(parser, SOURCE_SETTINGS)


def run(arguments: argparse.Namespace) -> int:
    """Verify the checkpoints and print one line per shard."""
    source = CheckpointSource(arguments)
    reply = source.query(partial(_verify_in_daemon, arguments, source), partial(_verify_tier, arguments, source))
    code = 0 if reply.ok else VerificationFailed.exit_code
    code = code or (Degraded.exit_code if reply.durable_problem or reply.unavailable else source.exit_code)
    if arguments.json:
        print_json("verification", {**reply_fields(reply), **source.json_fields(reply.durable_problem)})
        return code
    for line in reply.lines:
        print_line(line)
    if not reply.ok:
        print_line("Corruption found: see the lines above. Run `baftd list` to see the remaining checkpoints.")
        if source.is_direct:
            print_line("Nothing was quarantined, because the durable tier was read without a daemon.")
    elif reply.unavailable:
        print_line("Some data could not be read: see the lines above. It may be intact, and was not quarantined.")
    elif not reply.lines:
        print_line(f"Nothing was verified: this {'tier' if source.is_direct else 'node'} has no complete shard.")
    elif source.is_direct:
        print_line(f"All durable shards in {source.settings.durable_place} verified.")
    else:
        print_line("All in-memory shards verified." if reply.durable_problem else "All verified.")
    if reply.none_whole and not reply.durable_problem and not reply.unavailable:
        command = "baftd list" if source.is_direct else "baftd restore --dry-run"
        print_line(f"None of these steps can be restored: shards are missing or damaged. Run `{command}` for details.")
    if reply.elsewhere:
        print_line(f"Not verified: shards in {' and in '.join(reply.elsewhere)}. Run `baftd verify` on those nodes.")
    warn_unreachable_nodes(reply.absent)
    if reply.durable_problem and reply.durable_problem not in "\n".join(reply.lines):
        print_stderr(
            f"the durable tier could not be read, so its checkpoints were not verified: {reply.durable_problem}"
        )
    return code


@on_interrupt("The daemon continues verifying, and quarantines any damaged shard. `baftd list` shows the result.")
def _verify_in_daemon(arguments: argparse.Namespace, source: CheckpointSource) -> VerifyReply:
    from baftd.wire.messages import VerifyReply, VerifyRequest

    request = VerifyRequest(job=arguments.job, step=arguments.step, epoch=arguments.epoch)
    return ask_daemon(source.settings, request, VerifyReply, timeout=120, progress=ProgressLine(silent=arguments.json))


def _verify_tier(arguments: argparse.Namespace, source: CheckpointSource, reader: DurableReader) -> VerifyReply:
    with closing(ProgressLine(silent=arguments.json)) as progress:
        try:
            show = partial(progress.show, "verifying", unit="bytes")
            return reader.verify(arguments.job, arguments.step, arguments.epoch, show)
        except UsageError as error:
            if source.degraded:  # the checkpoint may be in memory
                raise Degraded(error.message, hint="Try again when the daemon can answer.") from error
            raise
