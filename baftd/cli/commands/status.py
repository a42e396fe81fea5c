"""Show the state of each job on this node, and of the daemon.

For each job, the output lists its state on all nodes, its health, the time since its last step,
the step in each tier that a restart could use, the snapshot interval and overhead, any problems,
and its latest incidents. --job lists more of them, with their evidence, also after the run has ended.
Use --verbose to add counters, the planner's reasoning and a table of ranks.

Exits with 5 if a job is degraded, a directory or Redis does not work on any node, or a peer is
incompatible.
"""

from __future__ import annotations

import argparse
import itertools
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from baftd.cli.common.options import (
    add_json,
    add_settings,
    duration_argument,
    error_fields,
    job_name,
    print_json,
    reply_fields,
    resolve_settings,
)
from baftd.cli.common.protection import wait_until_protected
from baftd.cli.common.render import print_stderr, print_wrapped
from baftd.cli.common.route import NoDaemon, Route
from baftd.cli.common.scheduling import device_lines, pacing_lines, pacing_summary, seconds
from baftd.errors import BaftError, Degraded
from baftd.inspection import health
from baftd.inspection.final_save import final_save_line
from baftd.text.display import format_age, format_bytes, join_limited, pluralize
from baftd.text.parsing import shorten

if TYPE_CHECKING:
    from baftd.supervision.model.account import Account
    from baftd.wire.messages import JobStatus, NodeStatus, StatusReply, Tier
    from baftd.wire.messages.job_reports import JobProgress, NodeRole

_TIERS: tuple[Tier, ...] = ("memory", "peer", "durable")
_RECENT = 3600.0
"""Seconds for which a retired node is still listed."""
_BRIEF_ENTRIES = 4
_HERE = "this node"
_EXITED = ("dead", "left")
_COUNTER_LABELS = {"overruns": "short_windows"}
"""Display names of counters. In traces, "overrun" means something else: a copy that runs past the end of its window."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `baftd status`."""
    parser.add_argument("--job", type=job_name, help="show only this job")
    parser.add_argument("-v", "--verbose", action="store_true", help="also show counters, planner reasoning and ranks")
    parser.add_argument(
        "--watch",
        nargs="?",
        const=2.0,
        type=duration_argument,
        metavar="DURATION",
        help="refresh at this interval [2 s]",
    )
    parser.add_argument(
        "--wait-protected",
        type=duration_argument,
        metavar="DURATION",
        help="first wait this long for each running job to commit and replicate a new step, as after a daemon restart",
    )
    add_json(parser)
    add_settings(parser, ["run_dir"])


def run(arguments: argparse.Namespace) -> int:
    """Query the daemon and print its status. With --watch, repeat until interrupted."""
    settings = resolve_settings(arguments)
    if arguments.wait_protected is not None:
        wait_until_protected(settings, arguments.job, arguments.wait_protected, silent=arguments.json)
    route, job = Route(settings, arguments.job), arguments.job
    while True:
        reply = _fetch(route, job)
        is_absent = job and not arguments.watch and _is_absent(reply, route)  # --watch waits for the job to appear
        error = _no_job(job, reply, _fetch(route, None)) if is_absent else None
        if error is not None and route.absent and route.is_node:
            raise route.absent
        if error is not None and not any(one.account for one in reply.progress.values()):
            raise error
        if arguments.json and error is not None:
            print_json("error", {"error": error_fields(error), "progress": _json_fields(reply)["progress"]})
        elif arguments.json:
            print_json("status", _json_fields(reply) | route.json_fields())
        else:
            if arguments.watch and sys.stdout.isatty():
                print("\x1b[H\x1b[2J", end="")
            _print_status(reply, job, reply.node if route.absent else _HERE, verbose=arguments.verbose)
        sys.stdout.flush()
        if error is not None:
            print_stderr(str(error))
            return error.exit_code
        if not arguments.watch:
            return route.check_daemon() or (Degraded.exit_code if health.is_degraded(reply) else 0)
        time.sleep(arguments.watch)


def _fetch(route: Route, job: str | None) -> StatusReply:
    """Ask a daemon. If none answers, return a reply without a `node`, which has only the `progress` in Redis."""
    from baftd.wire.messages import StatusReply, StatusRequest

    try:
        return route.ask(StatusRequest(job=job, remains=True), StatusReply)
    except NoDaemon as error:
        from baftd.inspection.runs import with_account, with_roster
        from baftd.wire.messages.job_reports import JobProgress
        from baftd.wire.messages.roster import RosterReply, RosterRequest

        runs, unknown = route.ask(RosterRequest(job), RosterReply), JobProgress(state="unknown")
        found = {name: with_roster(unknown, one, runs.now) for name, one in runs.rosters.items()}
        found |= {name: with_account(unknown, one, runs.now, is_supervised=None) for name, one in runs.accounts.items()}
        if not found:
            raise
        print_stderr(error.message)
        return StatusReply("", 0, "", 0.0, "", "", "", 0, {}, [], progress=found)


def _json_fields(reply: StatusReply) -> dict[str, Any]:
    from baftd.inspection.account import public_account

    fields = reply_fields(reply)
    for name, progress in reply.progress.items():
        fields["progress"][name]["account"] = public_account(progress.account)
    return fields if reply.node else {"jobs": [], "progress": fields["progress"]}


def _is_absent(reply: StatusReply, route: Route) -> bool:
    """Return whether --job fails because the job is not on this node. A fault, a stall or a role matters more."""
    is_notable = any(
        route.absent or one.stall or one.state in ("canceled", "restarting") or (one.run and one.run.state != "over")
        for one in reply.progress.values()
    )
    return not (reply.jobs or reply.unsaved or is_notable or health.describe_faults(reply))


def _no_job(job: str, reply: StatusReply, all_jobs: StatusReply) -> BaftError:
    if nodes := reply.elsewhere.get(job):
        return BaftError(
            f"job {job} has no ranks on {reply.node}: it runs on {join_limited(nodes, 16)}.",
            hint="Run `baftd status` on one of those nodes.",
        )
    if job in reply.finished:
        return BaftError(
            f"job {job} is not running on {reply.node}: it finished at step {reply.finished[job]}.",
            hint=f"Run `baftd list --job {job}` to see its checkpoints.",
        )
    names = ", ".join(other.job for other in all_jobs.jobs) or "none"
    return BaftError(
        f"job {job} is not running on {reply.node}.",
        hint=f"Jobs on {reply.node}: {names}. Run `baftd list --job {job}` to see its checkpoints.",
    )


def _print_status(reply: StatusReply, job: str | None, where: str, *, verbose: bool) -> None:
    """Print cluster-wide problems first, then the jobs, then the daemon. `where` is what to call the daemon's node."""
    is_brief = not (job or verbose)
    if where not in ("", _HERE):
        print_wrapped(f"No daemon answers on this host, so this is the report of {where}.")
        print()
    if problems := list(health.daemon_issues(reply)):
        for problem in problems:
            print_wrapped(str(problem))
        print()
    for status in reply.jobs:
        _print_job(status, reply, where, verbose=verbose)
        if status.job in reply.progress:
            _print_account(status.job, reply.progress[status.job].account, is_brief=is_brief)
        print()

    local = {status.job for status in reply.jobs}
    others = {name: progress for name, progress in reply.progress.items() if name not in local}
    ended = {name: ("finished", step) for name, step in reply.finished.items()}
    for name, progress in others.items():
        if _needs_section(reply, name, is_brief=is_brief):
            _print_other_job(reply, name, where, is_brief=is_brief)
            if progress.account:
                ended.pop(name, None)
        elif progress.outcome or progress.state == "finished":
            ended[name] = (progress.outcome or "finished", reply.finished.get(name, progress.step))

    notes = []
    if where and not reply.jobs and not _has_role(reply.node, others):
        notes.append(f"No job {job} on {where}." if job else f"No job on {where}.")
    notes += _ended_notes(ended, others)
    # A reply has the progress of only so many jobs of other nodes.
    notes += [_runs_on(name, nodes) for name, nodes in reply.elsewhere.items() if name not in others]
    if notes:
        for note in (*notes, ""):
            print_wrapped(note)
    if reply.node:
        for line in _daemon_lines(reply, verbose=verbose):
            print_wrapped(line)


def _needs_section(reply: StatusReply, name: str, *, is_brief: bool) -> bool:
    """Return True if a job that this node does not hold deserves more than a note."""
    progress = reply.progress[name]
    state = progress.outcome or progress.state
    if state in (*health.RUNNING_STATES, "failed") or any(health.job_issues(reply, name)):
        return True
    hides_account = is_brief and bool(progress.outcome)
    return bool(progress.account) and not hides_account


def _print_other_job(reply: StatusReply, name: str, where: str, *, is_brief: bool) -> None:
    progress = reply.progress[name]
    print_wrapped(_headline(reply, name, progress.state, progress.newest_step, progress.world))
    issues = map(str, health.job_issues(reply, name))
    for line in (*_progress_lines(reply, name, where), *_summary_lines(progress), *issues):
        print_wrapped(line, indent=2)
    _print_account(name, progress.account, is_brief=is_brief)
    print()


def _has_role(node: str, jobs: Mapping[str, JobProgress]) -> bool:
    """Return True if the roster of one of the jobs lists the node."""
    return any(role.name == node for progress in jobs.values() if progress.run for role in progress.run.nodes)


def _ended_notes(ended: dict[str, tuple[str, int]], others: Mapping[str, JobProgress]) -> Iterator[str]:
    """Yield notes on the jobs that have ended, given the outcome and last step of each."""
    from baftd.inspection.account import format_totals

    for outcome in ("finished", "canceled", "terminated"):
        if recent := [f"{name} (step {step})" for name, (state, step) in reversed(ended.items()) if state == outcome]:
            yield f"{outcome}: {join_limited(recent)}; `baftd list` shows the checkpoints"
    for name in ended:
        account = others[name].account if name in others else None
        if account and (totals := format_totals(account)):
            yield f"incidents of {name}: {totals}; `baftd status --job {name}` shows them"


def _print_account(job: str, account: Account | None, *, is_brief: bool) -> None:
    from baftd.inspection.account import all_entries, describe_entry, format_totals

    known = all_entries(account)
    if account is None or not known:
        return
    entries = known[-_BRIEF_ENTRIES:] if is_brief else known
    print_wrapped(f"incidents: {format_totals(account) or 'none'}", indent=2)
    for row in map(describe_entry, entries):
        title = f"{time.strftime('%b %d %H:%M:%S', time.localtime(row.at))}  {row.cause}"
        title += f" at step {row.step}" * bool(row.step) + (row.cost and f", cost {row.cost}")
        reason = shorten(row.reason, 300) if is_brief else row.reason
        print_wrapped(title + (reason and f": {' '.join(reason.splitlines())}"), indent=4, hanging=4)
        for label, text in (*(("evidence", one) for one in row.evidence if not is_brief), ("action", row.action)):
            if text:
                print_wrapped(f"{label}: {' '.join(text.splitlines())}", indent=6)
    if is_brief and (entries != known or any(describe_entry(one).evidence for one in entries)):
        print_wrapped(f"`baftd status --job {job}` shows the evidence and any earlier incidents", indent=4)


def _daemon_lines(reply: StatusReply, *, verbose: bool) -> Iterator[str]:
    if reply.nodes:
        yield from _node_lines([one for one in reply.nodes if verbose or not one.retired or one.silent < _RECENT])
    yield from map(str, health.node_issues(reply))
    daemon = f"baftd {reply.version} on {reply.node}, pid {reply.pid}, up {format_age(reply.uptime)}"
    yield f"{daemon}, coordinator {reply.coordinator}"
    yield f"durable tier {'in ' + reply.durable_dir if reply.durable_dir else 'off'}"
    if reply.http_url:
        yield f"web page {reply.http_url}, metrics {reply.http_url}metrics"
    if verbose:
        yield f"slots in {reply.shm_dir}, daemon memory {format_bytes(reply.rss_bytes)} resident"
        if counters := _format_counters({name: count for name, count in reply.counters.items() if name != "messages"}):
            yield f"daemon counters: {counters}"


def _node_lines(nodes: Sequence[NodeStatus]) -> Iterator[str]:
    alive = [node.name for node in nodes if node.alive]
    lost = [
        f"{node.name} (no heartbeat for {format_age(node.silent)})"
        for node in nodes
        if not (node.alive or node.stopped)
    ]
    stopped = [node.name for node in nodes if node.stopped]
    down = "".join(
        f"; {state}: {join_limited(names, 16)}" for state, names in (("lost", lost), ("stopped", stopped)) if names
    )
    yield f"nodes: {len(alive)} alive: {join_limited(alive, 16)}{down}"
    versions: dict[str, list[str]] = {}
    for node in nodes:
        if node.alive and node.version:
            versions.setdefault(node.version, []).append(node.name)
    if len(versions) > 1:
        groups = (f"{version} on {join_limited(names, 16)}" for version, names in sorted(versions.items()))
        yield f"  versions differ: {'; '.join(groups)}"


def _print_job(job: JobStatus, reply: StatusReply, where: str, *, verbose: bool) -> None:
    has_coordinator = reply.coordinator_away is None
    progress = reply.progress.get(job.job)  # A daemon keeps the records of only so many jobs.
    state = progress.state if progress is not None else "unknown"
    step = job.highest_step if progress is None else progress.newest_step
    print_wrapped(_headline(reply, job.job, state, step, job.world))
    lines: list[str] = []
    if progress is not None:
        lines += [*_progress_lines(reply, job.job, where), *_summary_lines(progress)]
        lines += _resume_lines(job, progress, has_coordinator=has_coordinator)
    lines.append(_snapshot_summary(job))
    if job.pacing is not None:
        lines += device_lines(job.pacing)
    if versions := sorted({one.version for one in job.clients if one.state not in _EXITED} - {"", reply.version}):
        lines.append(f"trainers run baftd {', '.join(versions)}")
    if job.final_save is not None:
        lines.append(f"final save: {final_save_line(job.final_save)}")
    if job.adaptation:
        lines.append(job.adaptation)
    if job.accepted:
        lines.append(f"accepted risks: {', '.join(job.accepted)}")
    if job.unrepaired:
        lines.append(f"a resume may not be exact; the trainers' logs explain: {', '.join(job.unrepaired)}")
    lines += map(str, health.job_issues(reply, job.job))
    if verbose:
        lines += _job_details(job, where)
    for line in lines:
        print_wrapped(line, indent=2)
    if verbose and job.clients:
        _print_ranks(job)
    if state not in health.RUNNING_STATES and job.clients and all(client.state in _EXITED for client in job.clients):
        print_wrapped(
            f"no rank is running on {where}; `baftd restore --job {job.job} --dry-run` shows where a restart resumes",
            indent=2,
        )


def _headline(reply: StatusReply, name: str, state: str, step: int, world: int) -> str:
    outcome = reply.progress[name].outcome if name in reply.progress else ""
    ranks = f", {pluralize(world, 'rank')}" if world else "" if outcome else ", world size unknown"
    return f"{name}   {outcome or state}, step {step}{ranks}   {health.job_health(reply, name)}".rstrip()


def _progress_lines(reply: StatusReply, name: str, where: str) -> Iterator[str]:
    """Yield when the job last finished a step, how its last attempt failed, and where it runs."""
    from baftd.inspection.incidents import incident_title

    progress = reply.progress[name]
    if progress.step_age is not None:
        usual = f"; steps take {seconds(progress.step_seconds)}" if progress.step_seconds else ""
        yield f"last step {format_age(progress.step_age)} ago{usual}"
    elif progress.state in ("training", "paused"):
        yield "no step since the start of this attempt"
    if progress.account is None and (failure := progress.failure) is not None and not failure.has_followed:
        cause = " ".join(failure.error.split()) or "it crashed or was killed"
        yield f"the last attempt failed in rank {failure.rank} on {failure.node} at step {failure.step}: {cause}"
    elif progress.account is None and progress.state == "failed":
        yield "the last attempt failed; see the job's output"
    if (incident := progress.incident) is not None and incident.is_ongoing:
        yield f"{incident_title(incident)}: {incident.reason}"
    if progress.run is not None:
        yield from filter(None, [progress.run.size_note])
        yield from _role_lines(progress.run.nodes, reply.node if where == _HERE else "")
    elif progress.state in health.RUNNING_STATES and progress.nodes and reply.node not in progress.nodes:
        yield _runs_on(name, progress.nodes)


def _role_lines(nodes: Sequence[NodeRole], here: str) -> Iterator[str]:
    """Yield one line for each role, with this node first."""
    for role, group in itertools.groupby(nodes, lambda one: one.label):
        names = []
        for one in sorted(group, key=lambda one: one.name != here):
            rank = "" if one.node_rank is None else f"node rank {one.node_rank}"
            notes = ", ".join(filter(None, (_HERE * (one.name == here), rank, one.reason)))
            names.append(f"{one.name} ({notes})" if notes else one.name)
        yield f"{role}: {join_limited(names, 4)}" + "; see `baftd nodes`" * (len(names) > 4)


def _runs_on(name: str, nodes: Sequence[str]) -> str:
    return f"job {name} runs on {join_limited(nodes, 16)}: run `baftd status` there for details"


def _summary_lines(progress: JobProgress) -> Iterator[str]:
    """Yield the checkpoints that a restart could use, and what restarts and diverged steps have cost."""
    summary, reached = progress.summary, progress.newest_step
    for tier in _TIERS:
        saved, notes = summary.checkpoints.get(tier), []
        if saved is not None and saved.step < reached:
            notes.append(f"{pluralize(reached - saved.step, 'step')} behind")
        if tier in summary.diverged:
            notes.append(f"step {summary.diverged[tier]} has diverged, so a restart skips it")
        if saved is not None or notes:
            step = "none" if saved is None else f"step {saved.step}"
            yield f"{tier:<8} {step:<{len(f'step {reached}')}}   {'; '.join(notes)}".rstrip()
    is_current = progress.state != "unknown"  # Otherwise the job may have moved on without this node.
    if is_current and summary.goodput is not None and (summary.restarts or summary.diverged_seconds):
        resumes = f"resumed {pluralize(summary.restarts, 'time')}, " if summary.restarts else ""
        since = f" since fencing epoch {summary.partial_from}" if summary.partial_from else ""
        yield f"{resumes}goodput {summary.goodput:.1%}{since}"


def _resume_lines(job: JobStatus, progress: JobProgress, *, has_coordinator: bool) -> Iterator[str]:
    """Yield where the job would resume, unless it trains and that is simply its newest step."""
    summary = progress.summary
    has_ended = progress.state not in (*health.RUNNING_STATES, "finished")
    is_in_node_loss_line = job.node_loss is not None and job.node_loss.gone
    if job.restored is not None and job.restored == summary.resume_step:
        yield f"resumes from step {job.restored}, which is kept until fencing epoch {job.epoch} commits a step"
    elif summary.resume_step is not None:
        if (has_ended or summary.diverged) and not is_in_node_loss_line:
            yield f"a restart resumes from step {summary.resume_step}"
    elif job.restored is not None:
        yield f"fencing epoch {job.epoch} starts from step {job.restored}, which is not known to be in any tier"
    elif not summary.diverged:
        yield (
            "no step committed yet" if has_coordinator else "committed steps are unknown until the coordinator is back"
        )


def _snapshot_summary(job: JobStatus) -> str:
    memory = f"{format_bytes(job.slot_bytes)} shared memory"
    return memory if job.pacing is None else f"{pacing_summary(job.pacing)}, {memory}"


def _replicas_line(job: JobStatus, where: str) -> str:
    """Format where this node's ranks are replicated and which replicas it holds. Return "" if there are none."""
    from baftd.checkpoint.recovery.planner import format_ranks

    parts = []
    if job.copies_on:
        subject = f"parity of {where}'s ranks is" if job.parity else f"replicas of {where}'s ranks are"
        parts.append(f"{subject} on {', '.join(job.copies_on)}")
    if job.copies_kept:
        parts.append(f"{where} holds replicas of {format_ranks(job.copies_kept)} ({format_bytes(job.copies_bytes)})")
    return "; ".join(parts)


def _job_details(job: JobStatus, where: str) -> Iterator[str]:
    """Yield the lines that only --verbose prints."""
    yield f"fencing epoch {job.epoch}"
    if replicas := _replicas_line(job, where):
        yield replicas
    if job.pacing is not None:
        yield from pacing_lines(job.pacing)
    if job.held_ms_median:
        yield f"stall time: {job.held_ms_median:.2f} ms per snapshot (median)"
    if counters := _format_counters(job.counters):
        yield f"counters: {counters}"
    if job.last_skip:
        yield f"last skip: {job.last_skip}"


def _print_ranks(job: JobStatus) -> None:
    """Print a table of ranks. Slots that do not fit into a row continue below it, in their column."""
    rows = [("rank", "pid", "state", "step", "slots")]
    for client in job.clients:
        state = health.rank_state(job, client)
        rows.append((str(client.rank), str(client.pid), state, str(client.step), "; ".join(client.slots)))
    widths = [max(len(row[column]) for row in rows) for column in range(4)]
    for rank, pid, state, step, slots in rows:
        cells = f"{rank:<{widths[0]}}  {pid:>{widths[1]}}  {state:<{widths[2]}}  {step:>{widths[3]}}  "
        print_wrapped(cells + slots, indent=2, hanging=len(cells))


def _format_counters(counters: Mapping[str, int]) -> str:
    return ", ".join(f"{_COUNTER_LABELS.get(name, name)} {count}" for name, count in counters.items() if count)
