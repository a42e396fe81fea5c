"""Select the checkpoint that a job resumes from.

    baftd restore --job J --dry-run   print the plan and change nothing
    baftd restore --job J --step N    fence the old run, then fetch, verify and hold the checkpoint
                                      for the next resume()

A normal restart does not need this command: resume() finds the newest step. Use it to preview a
restore, to select an older step, or to fetch and verify the shards before the trainers start.
Pass --force while the job trains. The last lines say whether `baftd run` restarts it, or you must.
It needs a daemon in the cluster. With --to DIR, it is the same as `baftd export`.
"""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING

from baftd.cli.commands import export
from baftd.cli.common._route import Route
from baftd.cli.common.help import mark_advanced
from baftd.cli.common.labels import resolve_label
from baftd.cli.common.options import add_json, add_settings, print_json, reply_fields
from baftd.cli.common.progress import ProgressLine
from baftd.cli.common.render import print_line, print_stderr, print_table
from baftd.cli.common.source import SOURCE_SETTINGS, CheckpointSource
from baftd.display import format_age, format_bytes, pluralize
from baftd.errors import Unreachable, UsageError

if TYPE_CHECKING:
    from baftd.wire.messages import RestoreReply

_ASSUMED_RATE = {"memory": 2e9, "peer": 1e9, "durable": 1e9}
"""Bytes per second that the time estimate assumes. The actual rates are known only after the restore."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `baftd restore`."""
    export.add_selection(parser, "restore")
    parser.add_argument("--dry-run", action="store_true", help="print the plan and change nothing")
    parser.add_argument("--force", action="store_true", help="also fence the job's trainers that are still running")
    group = parser.add_argument_group("export")
    group.add_argument("--to", metavar="DIR", help="export the checkpoint to this new directory")
    export.add_format_options(group)
    mark_advanced(parser, [action.option_strings[0] for action in group._group_actions])
    add_json(parser)
    add_settings(parser, SOURCE_SETTINGS)


def run(arguments: argparse.Namespace) -> int:
    """Request the restore, then print the plan and the next step."""
    from baftd.cli.common._supervision import RestoreOutlook, Supervision

    if arguments.to is not None:
        if arguments.dry_run or arguments.force:
            raise UsageError("--dry-run and --force cannot be used with --to: an export does not modify the job.")
        return export.run(arguments)
    source = CheckpointSource(arguments)
    export.check_options(arguments)
    if arguments.format is not None:
        raise UsageError("--format requires --to.", hint="Pass a new directory for the exported files with --to DIR.")
    route = Route(source.settings, arguments.job)
    before = None
    try:
        if arguments.force:
            before = Supervision.read(route, arguments.job).check(route, "restore")
        reply = _request_restore(arguments, source, route)
    except Unreachable as error:
        error.message += " Selecting or previewing the step to resume from needs the daemon and its coordinator."
        error.hint += " `baftd list`, `show`, `verify` and `export` can read the durable tier without them."
        raise
    outlook = RestoreOutlook(restarts=False, warning="")
    if not reply.dry_run:
        outlook = RestoreOutlook.of(before, Supervision.read(route, reply.job), has_fenced=bool(reply.fenced))
    if arguments.json:
        more = {"estimate_seconds": _estimate_seconds(reply), "restarts": outlook.restarts}
        print_json("restore_plan", reply_fields(reply) | more)
    else:
        _print(reply, restarts=outlook.restarts)
    if outlook.warning:
        print_stderr(f"warning: {outlook.warning}")
    return 0


def _request_restore(arguments: argparse.Namespace, source: CheckpointSource, route: Route) -> RestoreReply:
    from baftd.wire.messages import ListReply, ListRequest, RestoreReply, RestoreRequest

    settings = source.settings
    resolve_label(arguments, lambda: route.ask(ListRequest(arguments.job), ListReply))
    if arguments.epoch is not None and arguments.step is None:
        raise UsageError("--epoch needs --step or --to.", hint="`baftd list` shows steps and their fencing epochs.")
    if other := source.names_other_tier():
        print_stderr(f"{settings.durable_place} is ignored without --to: the daemon's durable tier is {other}.")
    request = RestoreRequest(
        job=arguments.job,
        step=arguments.step,
        at_most=arguments.at_most,
        dry_run=arguments.dry_run,
        force=arguments.force,
        epoch=arguments.epoch,
    )
    return route.ask(request, RestoreReply, timeout=120, progress=ProgressLine(silent=arguments.json))


def _estimate_seconds(reply: RestoreReply) -> float:
    """Estimate the seconds needed to load all shards into the trainers sequentially."""
    return round(sum(source.bytes / _ASSUMED_RATE[source.tier] for source in reply.sources), 3)


def _print(reply: RestoreReply, *, restarts: bool | None) -> None:
    total = sum(source.bytes for source in reply.sources)
    ranks = pluralize(reply.world, "rank")
    what = f"step {reply.step} (fencing epoch {reply.epoch}, {reply.updates} updates), {ranks}, {format_bytes(total)}"
    print_line(f"{'would restore' if reply.dry_run else 'restore plan for'} job {reply.job}: {what}")
    print_table(
        ["  rank", "tier", "size", "from"],
        [[f"  {source.rank}", source.tier, format_bytes(source.bytes), source.where] for source in reply.sources],
        right=["size"],
    )
    for line in reply.passed_over:
        print_line(f"skipped: {line}")
    for line in reply.fenced:
        print_line(f"{'still training, would be fenced' if reply.dry_run else 'fenced'}: {line}")
    reached = f" (the job had reached {reply.step + reply.lost_steps})" if reply.lost_steps else ""
    print_line(f"steps lost: {reply.lost_steps}{reached}")
    if reply.dry_run:
        print_line(
            f"estimate: {format_age(max(0.1, _estimate_seconds(reply)))} to load "
            "the state into the ranks; nothing was changed."
        )
        return
    print_line(f"fetched and verified in {reply.seconds:.1f} s; the checkpoint is held for the job's next resume().")
    if restarts:
        print_line(f"next: `baftd run` restarts the job from this step; see `baftd status --job {reply.job}`.")
        print_line("Once it trains, undoing this with another `baftd restore` needs --force.")
        return
    where = " on all of its nodes" if reply.nodes > 1 else ""
    launch = f"restart the job with {ranks}{where}, using the same command as before."
    if restarts is None:
        print_line(f"next: see in `baftd status --job {reply.job}` whether a `baftd run` starts another attempt.")
        print_line(f"If none does, {launch}")
    else:
        print_line(f"next: {launch}")
    print_line("With a different number of ranks or a different layout, the script must pass reshard=True.")
