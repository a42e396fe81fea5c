"""Print the state of the daemon and of every job on this node."""

from __future__ import annotations

import argparse
import sys
import time
from typing import TYPE_CHECKING

from baftd.cli.common.node_loss_text import copies_line, node_loss_line
from baftd.cli.common.options import (
    add_json,
    add_settings,
    ask,
    connect,
    fields_of,
    job_name,
    positive,
    print_json,
    settings_of,
)
from baftd.cli.common.pacing_text import pacing_lines
from baftd.cli.common.render import age, print_table, say
from baftd.display import format_bytes, join_limited
from baftd.errors import BaftError, Degraded

if TYPE_CHECKING:
    from baftd.wire.messages import JobStatus, StatusReply

_TIERS = ("memory", "peer", "durable")
_SHOWN = {"overruns": "short_windows"}
"""Counters under another name than their own: an overrun is what a trace calls so, a copy beyond its window's end."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Arguments of `baftd status`."""
    parser.add_argument("--job", type=job_name, help="only this job")
    parser.add_argument("--watch", nargs="?", const=2.0, type=positive, metavar="DURATION", help="repeat [every 2 s]")
    add_json(parser)
    add_settings(parser, ["run_dir"])


def run(arguments: argparse.Namespace) -> int:
    """Ask the daemon and print; with --watch until interrupted."""
    from baftd.wire.messages import StatusReply, StatusRequest

    settings = settings_of(arguments)
    with connect(settings) as connection:
        while True:
            reply = ask(connection, StatusRequest(job=arguments.job, remains=True), StatusReply)
            if arguments.job and not reply.jobs and not arguments.watch:  # with --watch it is waited for
                raise _no_job(arguments.job, reply, ask(connection, StatusRequest(job=None), StatusReply))
            if arguments.json:
                print_json("status", fields_of(reply))
            else:
                if arguments.watch and sys.stdout.isatty():
                    print("\x1b[H\x1b[2J", end="")
                _print(reply, arguments.job)
            if not arguments.watch:
                late = reply.coordinator_away is not None or any(map(_is_degraded, reply.jobs))
                return Degraded.exit_code if late else 0
            sys.stdout.flush()
            time.sleep(arguments.watch)


def _is_degraded(job: JobStatus) -> bool:
    """Return whether the job needs an operator's attention."""
    return bool(job.problems) or any(what is not None and what.late for what in (job.node_loss, job.incomplete))


def _no_job(job: str, reply: StatusReply, all_jobs: StatusReply) -> BaftError:
    if nodes := reply.elsewhere.get(job):
        return BaftError(
            f"job {job} has no rank on {reply.node}: it trains on {join_limited(nodes, 16)}.", hint="Ask there."
        )
    names = ", ".join(one.job for one in all_jobs.jobs)
    there = f"There {'is' if len(all_jobs.jobs) == 1 else 'are'} {names}." if names else "None does."
    return BaftError(
        f"no job {job} runs on {reply.node}.", hint=f"{there} `baftd list --job {job}` shows what it has left."
    )


def _print(reply: StatusReply, job: str | None) -> None:
    say(
        f"baftd {reply.version} on {reply.node}, pid {reply.pid}, up {age(reply.uptime)}, "
        f"coordinator {reply.coordinator}, {format_bytes(reply.rss_bytes)} resident"
    )
    say(f"slots in {reply.shm_dir}, durable tier {'in ' + reply.durable_dir if reply.durable_dir else 'off'}")
    if reply.ending:
        say(f"told to end: it ends when {reply.ending} is durable; `baftd stop --force` gives that up")
    if reply.coordinator_away is not None:
        say(
            f"degraded: the coordinator has decided nothing for {age(reply.coordinator_away)} "
            f"({reply.coordinator_why}); training goes on, and snapshots while slots are free, but none is committed "
            f"before it is back; {reply.waiting} reports wait. `baftd doctor` says what to do"
        )
    if reply.nodes:
        _print_nodes(reply)
    if reply.disagreement:
        say(f"settings differ, and must be alike on all nodes: {reply.disagreement}")
    troubles = {name: count for name, count in reply.counters.items() if count and name != "messages"}
    if troubles:
        say("daemon: " + ", ".join(f"{name} {count}" for name, count in troubles.items()))
    if not reply.jobs:
        print()
        say(f"No job {job} on this node." if job else "No job on this node.")
    for name, nodes in reply.elsewhere.items():
        say(f"job {name} trains on {join_limited(nodes, 16)}: `baftd status` says more there")
    away = [node.name for node in reply.nodes if not node.alive]
    for status in reply.jobs:
        print()
        _print_job(status, away, known=reply.coordinator_away is None)


def _print_nodes(reply: StatusReply) -> None:
    alive = [node.name for node in reply.nodes if node.alive]
    lost = [f"{node.name} (silent for {age(node.silent)})" for node in reply.nodes if not (node.alive or node.stopped)]
    stopped = [node.name for node in reply.nodes if node.stopped]
    away = "".join(
        f"; {what}: {join_limited(some, 16)}" for what, some in (("lost", lost), ("stopped", stopped)) if some
    )
    say(f"nodes: {len(alive)} alive: {join_limited(alive, 16)}{away}")
    if lost:
        say("  where a lost node still runs, `baftd start` there brings back what its memory holds")


def _print_job(job: JobStatus, away: list[str], *, known: bool) -> None:
    """`away`: nodes whose daemons are lost or stopped. `known`: the coordinator says what is committed."""
    ranks = f"{job.world} rank{'s' if job.world != 1 else ''}" if job.world else "ranks not known yet"
    say(
        f"job {job.job}: epoch {job.epoch}, {ranks}, highest step {job.highest_step}, slots {format_bytes(job.slot_bytes)}"
    )
    for problem in job.problems:
        say(f"  unprotected: {problem}")
    for tier in _TIERS:
        if tier in job.committed:
            step = job.committed[tier]
            behind = job.highest_step - step
            say(f"  committed({tier}): step {step}" + (f", {behind} behind" if behind > 0 else ""))
    if job.restored is not None:
        say(f"  goes on from step {job.restored}, which is kept until epoch {job.epoch} has committed one")
    elif not job.committed:
        say("  committed: nothing yet" if known else "  committed: not known before the coordinator is back")
    if job.incomplete is not None:
        said = f"no step was complete for {age(job.incomplete.seconds)}, {job.incomplete.steps} in a row"
        where = "`baftd status` on that rank's node says more"
        say(f"  {'degraded: ' if job.incomplete.late else ''}{said}; the newest: {job.incomplete.why}; {where}")
    if job.node_loss is not None:
        say(f"  {node_loss_line(job.node_loss, away)}")
    if copies := copies_line(job):
        say(f"  {copies}")
    counters = {_SHOWN.get(name, name): count for name, count in job.counters.items() if count}
    if counters:
        say("  " + ", ".join(f"{name} {count}" for name, count in counters.items()))
    if job.held_ms_median:
        say(f"  training threads held {job.held_ms_median:.2f} ms a snapshot (median)")
    if job.pacing is not None:
        for line in pacing_lines(job.pacing):
            say(f"  {line}")
    if job.last_skip:
        say(f"  last skip: {job.last_skip}")
    if job.durable_failure:
        say(f"  not durable: {job.durable_failure}")
    if job.clients:
        print_table(
            ["  rank", "pid", "state", "step", "slots"],
            [
                [f"  {client.rank}", str(client.pid), client.state, str(client.step), "; ".join(client.slots)]
                for client in job.clients
            ],
            right=["pid", "step"],
        )
    if job.clients and all(client.state in ("dead", "left") for client in job.clients):
        say(
            f"  no rank of it trains here now; `baftd restore --job {job.job} --dry-run` shows from where it goes on "
            "when it is started again"
        )
