"""Decide what a job's `baftd run` processes will do about a command, so that it promises no more than that."""

from __future__ import annotations

import time
from dataclasses import dataclass

from baftd.cli.common.route import Route
from baftd.errors import BaftError
from baftd.supervision.model.roster import SAVING, Roster
from baftd.text.display import join_limited
from baftd.wire.messages.operating import RunsReply, RunsRequest, TrainerState
from baftd.wire.messages.roster import RosterReply, RosterRequest

REPORT_TIMEOUT = 12.0
"""Seconds within which a `baftd run` reports a new attempt, or reports to a daemon that has just been restarted."""
POLL_INTERVAL = 1.0
THIS_DAEMON = ""
"""Stands for the node whose daemon was asked."""
_AFTER_SIGTERM = {
    "restore": " Then repeat this command, and launch the job again.",
    "restart": " Then launch it again.",
    "cancel": "",
}


@dataclass(frozen=True)
class Supervision:
    """What the daemons know about the runs of a job. `roster` is None unless one with `--nnodes` is in progress."""

    job: str
    found: RunsReply
    roster: Roster | None = None

    @classmethod
    def read(cls, route: Route, job: str) -> Supervision:
        """Ask the cluster. A failure leaves the answers unknown, since a restore must work without them."""
        roster = None
        try:
            roster = route.ask(RosterRequest(job), RosterReply).rosters.get(job)
            found = route.ask(RunsRequest(job), RunsReply)
        except BaftError as error:
            found = RunsReply(errors={THIS_DAEMON: error.message})
        return cls(job, found, roster if roster is not None and roster.phase != "over" else None)

    def check(self, route: Route, command: str) -> Supervision:
        """Return the state once all runs would follow "restore", "restart" or "cancel", or raise `BaftError`."""
        current = self
        deadline = time.monotonic() + REPORT_TIMEOUT
        while obstacle := current._find_obstacle(command):
            if time.monotonic() >= deadline:
                raise BaftError(
                    f"`baftd {command}` cannot control job {self.job}: {obstacle}. Nothing was changed.",
                    hint=f"End the job with SIGTERM to each `baftd run`, which saves it.{_AFTER_SIGTERM[command]}",
                )
            time.sleep(POLL_INTERVAL)
            current = Supervision(self.job, route.ask(RunsRequest(self.job), RunsReply), self.roster)
        return current

    def _find_obstacle(self, command: str) -> str:
        trainers = self._trainers()
        if self.roster is not None and any(state.is_watched for state in trainers.values()):
            return ""  # One member ends the attempt for all.
        unwatched = [node for node, state in trainers.items() if state.has_run and not state.is_watched]
        if silent := [node for node in unwatched if not self.found.runs[node].is_running]:
            return f"its `baftd run` on {join_limited(silent, 8)} does not respond"
        if unwatched and command != "cancel":
            return (
                f"the trainers on {join_limited(unwatched, 8)} do not report to their `baftd run`, because they do "
                "not share its environment and directories"
            )
        return ""

    def _trainers(self) -> dict[str, TrainerState]:
        """Return the nodes on which ranks of the newest attempt are training."""
        states = {node: run.trainers for node, run in sorted(self.found.runs.items())}
        newest = max((state.epoch for state in states.values()), default=0)
        return {node: state for node, state in states.items() if state.epoch == newest > 0}

    @property
    def nodes_without_run(self) -> list[str]:
        """The nodes whose ranks train without a `baftd run` on the same node."""
        return [node for node, state in self._trainers().items() if not state.has_run]

    @property
    def is_ending(self) -> bool:
        """Whether the run is known to start no further attempt."""
        if (roster := self.roster) is not None:
            return roster.is_canceled or roster.status == SAVING or roster.has_end_entry
        return any(run.is_running and run.pending and run.pending.kind == "cancel" for run in self.found.runs.values())

    @property
    def restarts(self) -> bool | None:
        """Whether a rollback makes the job restart by itself, or None if that is unknown."""
        if self.is_ending:
            return False
        watched = [state.is_watched for state in self._trainers().values()]
        if self.roster is not None:
            return any(watched) or None
        if self.found.errors:
            return None
        if watched and all(watched):
            return True
        # A run without ranks may be about to start an attempt, or may have no restarts left.
        return None if any(run.is_running for run in self.found.runs.values()) else False


@dataclass(frozen=True)
class RestoreOutlook:
    """What becomes of a job after `baftd restore`."""

    restarts: bool | None
    warning: str

    @classmethod
    def of(cls, before: Supervision | None, after: Supervision, *, has_fenced: bool) -> RestoreOutlook:
        """Judge by the runs before a restore, which ends their ranks, and after it, since they may exit meanwhile."""
        restarts = after.restarts
        if restarts is None and before is not None and before.restarts:
            restarts = True
        warning = ""
        if restarts is False and (has_fenced or after.nodes_without_run) and not after.is_ending:
            warning = "the fenced ranks may keep training, but nothing that they train is saved. Stop them now."
        elif nodes := after.nodes_without_run:
            warning = (
                f"the fenced ranks on {join_limited(nodes, 8)} have no `baftd run`, and nothing that they train is "
                "saved. Stop them, unless their launcher does."
            )
        elif restarts is None and has_fenced:
            warning = "if the fenced ranks keep training, nothing that they train is saved. Stop them in that case."
        return cls(restarts, warning)
