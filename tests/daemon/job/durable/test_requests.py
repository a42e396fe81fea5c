"""The state machine that owns a job's requests for durable writes."""

from __future__ import annotations

from dataclasses import replace
from math import inf
from typing import Any

import pytest

from baftd.checkpoint.commit.events import CommitPolicy
from baftd.checkpoint.commit.machine import JobCoordinator
from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.model.view import JobView
from baftd.checkpoint.recovery.planner import RestorePlan
from baftd.coordination.calls import Finish, WantDurable
from baftd.daemon.job.durable.requests import (
    RECHECK_INTERVAL,
    Answer,
    Check,
    DurableRequests,
    Outcome,
    Reason,
    Repeat,
    Request,
)
from baftd.errors import Degraded, Fenced, Unreachable

STEP = CheckpointId(1, 5)
SAVE, FINISH, EXIT, PERSIST, SHUTDOWN = Reason


def view_of(epochs: int) -> JobView:
    core = JobCoordinator("job", store="1" * 32, policy=CommitPolicy())
    for epoch in range(epochs):
        plan = RestorePlan(STEP if epoch else None, None, 0, 1, {}, (), 5)
        core.open_epoch(f"{epoch:032x}", plan, world=1, expected=epoch, now=0.0)
    return replace(core.view, committed=STEP, persist=(5,))


TOKEN = view_of(1).lineage[0].token


class Node:
    """A node on which step 5 is being written, with one accepted request for each of `reasons`."""

    def __init__(self, *reasons: Reason) -> None:
        self.machine, self.view, self.now = DurableRequests("job"), view_of(1), 0.0
        self.outcomes: dict[Reason, Outcome] = {}
        self.checks: list[Check] = []
        self.advance()
        self.requests = [Request(reason, TOKEN, 5) for reason in reasons]
        self.calls = [self.machine.add(request) for request in self.requests]
        for request in self.requests:
            self.machine.on_accepted(request, self.now)

    def advance(self, *, joined: bool = True, **changes: Any) -> list[WantDurable | Finish]:
        """Change the view, and return the calls to repeat."""
        self.view = replace(self.view, **changes)
        commands = self.machine.advance(self.view.token, self.view, self.now, joined=joined)
        self.outcomes |= {one.request.reason: one.outcome for one in commands if isinstance(one, Answer)}
        self.checks += [one for one in commands if isinstance(one, Check)]
        return [call for one in commands if isinstance(one, Repeat) for call in one.calls]

    def next_check(self) -> Check:
        self.now += RECHECK_INTERVAL
        self.advance()
        (check,), self.checks = self.checks, []
        return check

    def check(self, *, lost: bool = False) -> dict[Reason, str]:
        self.machine.on_checked(self.next_check(), self.view, lost=lost)
        return self.ended()

    def ended(self, **changes: Any) -> dict[Reason, str]:
        self.advance(**changes)
        return {reason: outcome.status for reason, outcome in self.outcomes.items()}


def test_a_durable_step_ends_all_waits_but_finish() -> None:
    node, want = Node(*Reason), WantDurable(TOKEN, 5)
    assert node.calls == [want, Finish(TOKEN, 0, 5), want, want, None]
    assert node.ended(durable=CheckpointId(1, 4)) == {}
    assert node.ended(durable=STEP, persist=()) == {
        SAVE: "durable",
        EXIT: "durable",
        PERSIST: "durable",
        SHUTDOWN: "idle",
    }
    assert node.machine.want(TOKEN, 5) is None


def test_one_check_serves_all_who_watch_for_lost_shards() -> None:
    node = Node(*Reason)
    assert node.check() == {}
    assert node.check(lost=True) == dict.fromkeys([EXIT, PERSIST, SHUTDOWN], "lost")
    assert node.machine.next_check == inf


def test_a_check_of_an_earlier_write_is_ignored() -> None:
    node = Node(EXIT)
    check, seen = node.next_check(), node.view
    node.advance(persist=(6,))
    node.machine.on_checked(check, seen, lost=True)
    assert node.ended() == {}


def test_only_operations_end_in_a_short_outage() -> None:
    node, error = Node(*Reason), Unreachable("down.")
    node.machine.on_check_failed(node.next_check(), error, may_recover=True)
    assert node.ended().keys() == {PERSIST}
    node.machine.on_check_failed(node.next_check(), error, may_recover=False)
    assert node.ended().keys() == {PERSIST, EXIT, SHUTDOWN}
    node.machine.on_outage(error)
    assert node.ended() == dict.fromkeys(Reason, "unreachable")


def test_an_operation_fails_only_when_the_coordinator_drops_the_write() -> None:
    node = Node(SAVE, FINISH, EXIT, PERSIST)
    node.machine.on_write_failed(CheckpointId(1, 4), Degraded("full."), 0.0)
    assert node.check() == {}
    node.machine.on_write_failed(STEP, Degraded("full."), 0.0)
    assert node.ended(persist=()) == {SAVE: "failed", EXIT: "failed"}
    assert node.checks
    assert node.check()[PERSIST] == "idle"


@pytest.mark.parametrize(("step", "ended"), [(4, {}), (5, {SAVE: "failed"}), (6, {})])
def test_an_aborted_step_fails_only_its_own_saves(step: int, ended: dict[Reason, str]) -> None:
    node = Node(SAVE, FINISH)
    node.machine.on_step_aborted(step, "no slot")
    assert node.ended() == ended


def test_requests_are_repeated_until_a_new_coordinator_accepts_them() -> None:
    node = Node(FINISH, EXIT, PERSIST, SHUTDOWN)
    node.machine.want(TOKEN, 7)
    calls = [WantDurable(TOKEN, 5), WantDurable(TOKEN, 7), Finish(TOKEN, 0, 5)]
    assert node.advance(store="new", persist=(), joined=False) == []
    assert node.advance() == calls
    assert node.check() == {}
    node.machine.on_repeated(accepted=False)
    assert node.advance() == calls
    node.machine.on_repeated(accepted=True)
    assert node.advance(persist=(5,)) == []


def test_only_an_operation_waits_for_a_new_coordinator_to_commit() -> None:
    node = Node(EXIT, PERSIST)
    node.advance(store="new", persist=(), committed=None)
    node.machine.on_repeated(accepted=True)
    assert node.check() == {EXIT: "idle"}


@pytest.mark.parametrize("last", [{}, {"durable": STEP, "persist": ()}], ids=["writing", "written"])
def test_a_move_carries_writes_that_nobody_requested(last: dict[str, Any]) -> None:
    node = Node()
    node.advance(**last)
    node.machine.on_move(node.view)
    assert node.advance() == node.advance(store="new", durable=None, persist=()) == []
    node.machine.on_moved()
    assert node.advance() == [WantDurable(TOKEN, 5)]


def test_a_fulfilled_request_is_forgotten() -> None:
    node = Node(SAVE)
    node.advance(durable=STEP)
    assert not node.machine.is_urgent
    assert node.advance(store="new", durable=None) == []


def test_a_new_attempt_fences_requests_and_inherits_their_urgency() -> None:
    node = Node(*Reason)
    assert node.advance(lineage=view_of(2).lineage, store="new", durable=CheckpointId(2, 6)) == []
    assert [type(node.outcomes[reason].error) for reason in Reason] == [Fenced] * len(Reason)
    assert node.machine.is_urgent
    node.machine.on_written(CheckpointId(2, 7))
    assert not node.machine.is_urgent


def test_a_finish_in_memory_fails_saves() -> None:
    node = Node(SAVE, FINISH)
    node.machine.on_finished(Outcome("memory", STEP))
    assert node.ended() == {SAVE: "failed", FINISH: "memory"}


@pytest.mark.parametrize("status", ["durable", "failed"])
def test_a_closed_job_answers_open_and_late_requests(status: str) -> None:
    node = Node(PERSIST)
    if status == "durable":
        node.machine.on_finished(Outcome("durable", STEP))
    node.machine.close()
    assert node.machine.add(Request(FINISH, TOKEN, 5)) is None
    assert node.ended() == {PERSIST: status, FINISH: status}


def test_a_write_failure_is_new_once_and_lasts_until_a_success() -> None:
    machine = Node().machine
    assert machine.on_write_failed(STEP, Degraded("rank 0: full."), 0.0)
    assert not machine.on_write_failed(STEP, Degraded("rank 1: full."), 0.0)
    assert (machine.failure, len(machine.failures)) == ("rank 1: full.", 1)
    machine.on_written(STEP)
    assert machine.failure == ""


def test_a_flush_failure_lasts_until_the_next_attempt() -> None:
    node = Node()
    assert [node.machine.on_flush_failed(Degraded("lost.")) for _ in range(2)] == [True, False]
    assert node.machine.failure == "lost."
    node.advance(lineage=view_of(2).lineage)
    assert node.machine.failure == ""
