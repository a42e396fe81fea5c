"""Migrate this node's single-node jobs to Redis, so that a cluster can resume them.

Stop the daemon, run this command, and start the daemon with `redis` set: `baftd stop`,
`baftd adopt`, `baftd start`. Training and checkpoints are not affected. It is safe to run the
command again.
"""

from __future__ import annotations

import argparse
import asyncio

from baftd.cli.common.interrupt import on_interrupt
from baftd.cli.common.options import add_json, add_settings, job_name, print_json, resolve_settings
from baftd.cli.common.render import print_line, print_stderr
from baftd.errors import TryAgain, Unreachable, UsageError


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `baftd adopt`."""
    parser.add_argument("--job", type=job_name, help="migrate only this job")
    add_json(parser)
    add_settings(
        parser,
        ["redis", "redis_password_file", "redis_sentinel_password_file", "redis_ca", "run_dir", "state_dir", "node"],
    )


def run(arguments: argparse.Namespace) -> int:
    """Take the daemon lock, migrate the jobs and print one line for each."""
    from baftd.wire.credentials import prepare_run_dir
    from baftd.wire.lock import DaemonLock

    settings = resolve_settings(arguments)
    if not settings.redis:
        raise UsageError("`redis` is not set: there is no server to migrate jobs to.", hint="Set it in baftd.toml.")
    prepare_run_dir(settings.run_dir)
    try:
        lock = DaemonLock(settings.socket.with_suffix(".lock"))
    except TryAgain:
        raise TryAgain(
            "the daemon is running, and would keep coordinating the migrated jobs locally.",
            hint="Stop it first: `baftd stop`, `baftd adopt`, `baftd start`.",
        ) from None
    from baftd.daemon.migrate import MigrationResult, migrate_jobs

    results: list[MigrationResult] = []

    async def migrate_all() -> None:
        async for result in migrate_jobs(settings, arguments.job):
            results.append(result)

    def describe_progress() -> str:
        migrated = ", ".join(result.job for result in results if result.error is None) or "none"
        return f"Jobs known to be migrated: {migrated}. Run `baftd adopt` again before you start the daemon."

    try:
        with on_interrupt(describe_progress):
            asyncio.run(migrate_all())
    except Unreachable as error:
        error.hint = f"{error.hint} {describe_progress()}".strip()
        raise
    finally:
        lock.release()
    if arguments.json:
        rows = [
            {"job": one.job, "epoch": one.epoch, "highest_step": one.highest_step, "error": str(one.error or "")}
            for one in results
        ]
        print_json("adopt", {"jobs": rows})
    for one in results:
        if one.error is not None:
            print_stderr(str(one.error))
        elif not arguments.json:
            # The highest step is 0 if it exists only in memory. The daemon reports such steps when it restarts.
            steps = f", steps up to {one.highest_step}" if one.highest_step else ""
            print_line(f"job {one.job}: migrated to Redis, fencing epoch {one.epoch}{steps}. Next: `baftd start`.")
    if not results and not arguments.json:
        named = f"job {arguments.job}" if arguments.job else "job"
        print_line(f"Nothing to migrate: {settings.state_dir} has no locally coordinated {named}.")
    return max((one.error.exit_code for one in results if one.error is not None), default=0)
