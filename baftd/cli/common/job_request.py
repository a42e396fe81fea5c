"""Submit `baftd cancel` or `baftd restart` to a job, and follow its account until the result is known."""

from __future__ import annotations

import argparse
import getpass
import os
import socket
import time
from collections.abc import Callable
from contextlib import closing
from typing import TypeVar

from baftd.cli.common.interrupt import on_interrupt
from baftd.cli.common.options import resolve_settings
from baftd.cli.common.progress_display import ProgressLine
from baftd.cli.common.render import print_stderr
from baftd.cli.common.route import NoDaemon, Route
from baftd.cli.common.supervision import Supervision
from baftd.errors import BaftError, TryAgain, Unreachable, UsageError
from baftd.inspection.account import final_entry
from baftd.inspection.roles import describe_run
from baftd.supervision.accounting import LEFT_OUT, RESTARTING
from baftd.supervision.model.account import Entry
from baftd.supervision.model.incident import Request
from baftd.text.display import encodable, format_age, join_limited
from baftd.wire.messages.operating import RunsReply, RunsRequest
from baftd.wire.messages.roster import RosterReply, RosterRequest

POLL_INTERVAL = 0.25
"""Short, because a batch script may stop Redis soon after the job has ended."""
SILENCE_TIMEOUT = 60.0
"""Seconds for which Redis, a daemon or a `baftd run` may be unreachable during the wait."""

T = TypeVar("T")


class JobRequest:
    """An operator's request. A job has one account if it has a roster, and otherwise one on each node."""

    def __init__(self, arguments: argparse.Namespace) -> None:
        self._arguments, self._job = arguments, arguments.job
        self._route = Route(resolve_settings(arguments), self._job)
        try:
            user = getpass.getuser()
        except (KeyError, OSError):  # A container's user may have no name.
            user = f"uid {os.getuid()}"
        by = encodable(f"{user}@{socket.gethostname()}")[:200]
        self._request = Request(kind=arguments.verb, by=by, at=time.time())
        self._known: dict[str, int] = {}
        """The last entry before the request in each node's account. The roster's is under ""."""
        self._state = "waiting for the ranks"

    def run(self, judge: Callable[[list[list[Entry]]], T | None]) -> T:
        """Submit the request, and wait until `judge` makes a result of the new entries of each account."""
        with on_interrupt(self._describe_interruption):
            return self._submit_and_wait(judge)

    def _describe_interruption(self) -> str:
        if not self._known:
            return "The request was not sent."
        undo = " Launch the job again to continue it." if self._request.kind == "cancel" else ""
        return (
            f"If the request has arrived, it stays in effect. `baftd status --job {self._job}` shows the result.{undo}"
        )

    def _submit_and_wait(self, judge: Callable[[list[list[Entry]]], T | None]) -> T:
        try:
            self._submit()
        except Unreachable as error:
            if self._known:
                error.hint += f" {self._describe_interruption()}"
            if self._request.kind == "cancel":
                error.hint += " SIGTERM to each `baftd run` also saves the last step and ends the job."
            raise
        job, timeout = self._job, self._arguments.timeout
        hint = f"The request stays in effect. `baftd status --job {job}` shows the result."
        read = self._read_roster if "" in self._known else self._read_nodes
        began = heard_at = time.monotonic()
        with closing(ProgressLine(silent=self._arguments.json)) as progress:
            while True:
                try:
                    if (result := judge(read())) is not None:
                        return result
                    heard_at, state = time.monotonic(), self._state
                except Unreachable as error:
                    state = error.message.rstrip(".")
                    if time.monotonic() - heard_at >= SILENCE_TIMEOUT:
                        raise Unreachable(f"the result for job {job} is unknown: {state}.", hint=hint) from error
                if time.monotonic() - began >= timeout:
                    raise TryAgain(f"no result for job {job} after {format_age(timeout)}: {state}.", hint=hint)
                progress.show(f"job {job}: {state}", 0, 0)
                time.sleep(POLL_INTERVAL)

    def _submit(self) -> None:
        job, ask = self._job, self._route.ask
        stored = ask(RosterRequest(job), RosterReply)
        if (roster := stored.rosters.get(job)) is not None and roster.phase != "over":
            if self._request.kind == "restart" and not roster.attempts:
                raise BaftError(f"job {job} has not started its first attempt.", hint="`baftd nodes` shows why.")
            if self._request.kind == "restart":
                roster = Supervision.read(self._route, job).check(self._route, "restart").roster or roster
            self._known = {"": self._last_known(roster.account.entries)}
            try:
                ask(RosterRequest(job, "submit", request=self._request), RosterReply)
            except UsageError as error:  # The job is ending, which has the same exit status without a roster.
                raise BaftError(error.message, hint=error.hint) from error
            return
        accounts = [stored.accounts.get(job), roster.account if roster else None]
        try:
            found = ask(RunsRequest(job), RunsReply)
        except NoDaemon:
            if not final_entry(next(filter(None, accounts), None)):
                raise
            found = RunsReply()
        supervision = Supervision(job, found).check(self._route, self._request.kind)
        found = supervision.found
        if not (runs := {node: one for node, one in found.runs.items() if one.is_running}):
            for text in found.errors.values():
                raise Unreachable(f"job {job} was not found, but {text}")
            accounts += [one.account for one in found.runs.values()]
            ends = sorted(filter(None, map(final_entry, accounts)), key=lambda e: e.at)
            how = f" Its last run ended with status {ends[-1].status}: {ends[-1].reason.rstrip('.')}." if ends else ""
            hint = "`baftd status` lists the jobs. Stop other trainers with SIGTERM."
            raise BaftError(f"job {job} is not running under `baftd run`.{how}", hint=hint)
        for node, one in runs.items():
            if one.account is None:
                raise BaftError(f"job {job} runs with --nnodes under another name.", hint="`baftd nodes` lists it.")
            if one.pending and one.pending.kind == "cancel" != self._request.kind:
                raise BaftError(
                    f"job {job} is ending: {one.pending.reason}.", hint="Launch it again once it has ended."
                )
            self._known[node] = self._last_known(one.account.entries)
        if nodes := supervision.nodes_without_run:
            print_stderr(
                f"the ranks on {join_limited(nodes, 8)} have no `baftd run`. Stop them, unless their launcher does."
            )
        for node, text in (found.errors | ask(RunsRequest(job, [*runs], self._request), RunsReply).errors).items():
            print_stderr(f"a `baftd run` on {node} may miss the request: {text}")

    def _last_known(self, entries: list[Entry]) -> int:
        """Between attempts, a restart gets no entry, and its result appears in that of the previous attempt."""
        entries = [one for one in entries if one.action != LEFT_OUT]
        is_between = self._request.kind == "restart" and bool(entries) and entries[-1].action.endswith(RESTARTING)
        return entries[-1].number - is_between if entries else 0

    def _read_roster(self) -> list[list[Entry]]:
        if (roster := self._route.ask(RosterRequest(self._job), RosterReply).rosters.get(self._job)) is None:
            raise Unreachable("its nodes have yet to report to Redis again.")
        entries = [one for one in roster.account.entries if one.number > self._known[""] and one.action != LEFT_OUT]
        if roster.phase == "over" and final_entry(roster.account) not in entries:
            raise Unreachable("none of its nodes reports.")
        is_due = roster.phase != "over" and (self._request.kind == "cancel" or not entries)
        if is_due and roster.request is None:  # Redis has lost it in a failover.
            self._route.ask(RosterRequest(self._job, "submit", request=self._request), RosterReply)
        if roster.request is None:
            self._state = f"attempt {roster.attempts} is starting"
        else:
            run = describe_run(roster)
            self._state = run.detail if run.state == "waiting" else "saving the last step"
        return [entries]

    def _read_nodes(self) -> list[list[Entry]]:
        try:
            reply = self._route.ask(RunsRequest(self._job, [*self._known]), RunsReply)
        except NoDaemon:  # A scheduler ends the daemons together with the job.
            account = self._route.ask(RosterRequest(self._job), RosterReply).accounts.get(self._job)
            if (end := final_entry(account)) is None:
                raise
            return [[end]]
        accounts = []
        for node, known in self._known.items():
            run = reply.runs.get(node)
            if run is None or run.account is None or not (run.is_running or final_entry(run.account)):
                raise Unreachable(reply.errors.get(node, f"its `baftd run` on {node} no longer reports."))
            is_pending = run.is_running and run.pending is not None  # Its entries are then about earlier attempts.
            accounts.append([] if is_pending else [one for one in run.account.entries if one.number > known])
        return accounts
