"""Select the checkpoint that a job resumes from.

    baftd restore --job J --dry-run   print the plan and change nothing
    baftd restore --job J --step N    verify the checkpoint, then fence the old run and select it
                                      for the next resume()

A normal restart does not need this command: resume() finds the newest step. Use it to preview a
restore, to select an older step, or to verify the shards before the trainers start.
Pass --force while the job trains. The last lines say whether `baftd run` restarts it, or you must.
It needs a daemon in the cluster. With --to DIR, it is the same as `baftd export`.
"""

from __future__ import annotations

import argparse
import secrets
from typing import TYPE_CHECKING

from baftd.cli.commands import export
from baftd.cli.common.help import mark_advanced
from baftd.cli.common.interrupt import on_interrupt
from baftd.cli.common.labels import resolve_label
from baftd.cli.common.options import add_json, add_settings, print_json, reply_fields
from baftd.cli.common.progress_display import ProgressLine
from baftd.cli.common.render import print_line, print_stderr, print_table
from baftd.cli.common.route import Route
from baftd.cli.common.source import SOURCE_SETTINGS, CheckpointSource
from baftd.errors import BaftError, Unreachable, UsageError
from baftd.text.display import format_age, format_bytes, pluralize

if TYPE_CHECKING:
    from baftd.wire.messages import RestoreReply, RestoreRequest

_ASSUMED_RATE = {"memory": 2e9, "peer": 1e9, "durable": 1e9}
"""Bytes per second that the time estimate assumes. The actual rates are known only after the restore."""
_CANCEL_TIMEOUT = 10.0
_FENCED_ADVICE = "Fenced ranks save nothing: restart the job, unless `baftd run` does."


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
    from baftd.cli.common.supervision import RestoreOutlook, Supervision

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
        with on_interrupt("Nothing was changed."):
            if arguments.force:
                before = Supervision.read(route, arguments.job).check(route, "restore")
            reply = _request_restore(arguments, source, route)
    except Unreachable as error:
        error.message += " Selecting or previewing the step to resume from needs the daemon and its coordinator."
        error.hint += " `baftd list`, `show`, `verify` and `export` can read the durable tier without them."
        raise
    outlook = RestoreOutlook(restarts=False, warning="")
    if not reply.dry_run:
        selected = f"Job {reply.job} is already fenced, and resumes from step {reply.step}. {_FENCED_ADVICE}"
        with on_interrupt(" ".join([selected, *(f"Skipped: {line}." for line in reply.passed_over)])):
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
        command=secrets.token_hex(8),
    )
    progress = ProgressLine(silent=arguments.json, logs_amounts=True)
    if request.dry_run:
        return route.ask(request, RestoreReply, timeout=120, progress=progress)
    # The outer text is for a second interrupt, which ends the wait for the daemon's answer.
    with on_interrupt(_format_unknown_outcome(request.job)), on_interrupt(lambda: _cancel(route, request)):
        try:
            return route.ask(request, RestoreReply, timeout=120, progress=progress)
        except Unreachable as error:
            if route.has_sent_restore and (outcome := _cancel(route, request)) not in error.hint:
                error.hint = f"{error.hint} {outcome}".lstrip()
            raise


def _cancel(route: Route, request: RestoreRequest) -> str:
    """Stop the restore if that is still possible, and describe what it has changed."""
    from baftd.wire.messages.operator import RestoreQuery, RestoreState

    if not route.has_sent_restore:
        return "Nothing was changed."
    try:
        state = route.ask(RestoreQuery(request.command, cancel=True), RestoreState, timeout=_CANCEL_TIMEOUT)
    except BaftError:
        return _format_unknown_outcome(request.job)
    if not state.is_known:  # The daemon may have restarted since.
        return _format_unknown_outcome(request.job)
    if state.is_applied:
        return f"It is too late to cancel the restore, which runs to its end. {state.changes} {_FENCED_ADVICE}"
    return f"The job was neither fenced nor rolled back. {state.changes}".rstrip()


def _format_unknown_outcome(job: str) -> str:
    return (
        f"The daemon has not confirmed that the restore has stopped, so it may take effect. `baftd list --job {job}` "
        "shows any abandoned steps, and `baftd restore` with their --step and --epoch returns to one."
    )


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
    print_line(f"verified in {reply.seconds:.1f} s; the checkpoint is held for the job's next resume().")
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
