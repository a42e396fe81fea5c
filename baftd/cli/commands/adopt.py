"""Take jobs that this node's daemon has coordinated by itself into Redis, so that a cluster goes on from them.

Stop the daemon first and start it with `redis` set afterwards: `baftd stop`, `baftd adopt`, `baftd start`. Training and
checkpoints stay as they are meanwhile. It may be run again at any time.
"""

from __future__ import annotations

import argparse
import asyncio

from baftd.cli.common.options import add_json, add_settings, job_name, print_json, settings_of
from baftd.cli.common.render import complain, say
from baftd.errors import TryAgain, UsageError


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Arguments of `baftd adopt`."""
    parser.add_argument("--job", type=job_name, help="only this job")
    add_json(parser)
    add_settings(parser, ["redis", "redis_password_file", "redis_ca", "run_dir", "state_dir", "node"])


def run(arguments: argparse.Namespace) -> int:
    """Keep daemons away, take the jobs over, and print a line for each."""
    from baftd.wire.credentials import prepare_run_dir
    from baftd.wire.lock import DaemonLock

    settings = settings_of(arguments)
    if not settings.redis:
        raise UsageError("`redis` is off: there is nothing to take jobs into.", hint="Set it in baftd.toml.")
    prepare_run_dir(settings.run_dir)
    try:
        lock = DaemonLock(settings.socket.with_suffix(".lock"))
    except TryAgain:
        raise TryAgain(
            "the daemon runs, and would go on by itself with what is taken over.",
            hint="Stop it first: `baftd stop`, `baftd adopt`, `baftd start`.",
        ) from None
    from baftd.daemon.migrate import Adopted, adopt

    async def take() -> list[Adopted]:
        return [one async for one in adopt(settings, arguments.job)]

    try:
        found = asyncio.run(take())
    finally:
        lock.release()
    if arguments.json:
        rows = [
            {"job": one.job, "epoch": one.epoch, "highest_step": one.highest_step, "error": str(one.error or "")}
            for one in found
        ]
        print_json("adopt", {"jobs": rows})
    for one in found:
        if one.error is not None:
            complain(str(one.error))
        elif not arguments.json:
            # 0: what lies in memory is reported by the daemon, once it runs again
            steps = f", steps up to {one.highest_step}" if one.highest_step else ""
            say(f"job {one.job}: Redis has it now, epoch {one.epoch}{steps}. Next: `baftd start`.")
    if not found and not arguments.json:
        named = f"job {arguments.job}" if arguments.job else "no job"
        say(f"Nothing to take over: {named} in {settings.state_dir} is coordinated by its daemon alone.")
    return max((one.error.exit_code for one in found if one.error is not None), default=0)
