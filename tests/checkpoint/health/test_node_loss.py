"""The current cost of losing a node, and when it needs attention."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from baftd.checkpoint.health.node_loss import FAILING, SLOW, SOON, CopyWatch, NodeLoss, cost_of_a_node
from baftd.checkpoint.model.cadence import Cadence
from baftd.checkpoint.model.ids import CheckpointId, Copied, Token
from baftd.checkpoint.model.metadata import EpochFacts, JobView


def view(committed: int | None, peer: int | None = None, durable: int | None = None, *, epoch: int = 1) -> JobView:
    """Of a job in `epoch`; the copies and the durable step are of epoch 1."""
    line = tuple(EpochFacts(Token(number, f"{number:032x}"), 4, None) for number in range(epoch, 0, -1))
    return JobView(
        "store", 1, line,
        committed=None if committed is None else CheckpointId(epoch, committed),
        durable=None if durable is None else CheckpointId(1, durable),
        dead=(), persist=(), quarantined=(), cadence=Cadence(0, 1),
        copied=None if peer is None else Copied(CheckpointId(1, peer), 1),
    )  # fmt: skip


def cost(seen: JobView, watch: CopyWatch, **changes: Any) -> NodeLoss:
    return cost_of_a_node(seen, watch, **{"reached": 100, "now": 0.0, "copies": True, "durable": True, **changes})


def test_the_newest_step_that_is_whole_without_a_node_counts() -> None:
    watch = CopyWatch()
    assert cost(view(99, 94, 40), watch) == NodeLoss(6, 94, "peer")
    assert cost(view(99, 94, 96), watch) == NodeLoss(4, 96, "durable")
    assert cost(view(99, None, 40), watch) == NodeLoss(60, 40, "durable")
    assert cost(view(99), watch) == NodeLoss(100, 0, None)
    assert cost(view(99, None, 40), watch, durable=False) == NodeLoss(100, 0, None)  # a part lies on that node's disk
    assert cost(view(99, 94, 40), watch, reached=90).steps == 0


def test_copies_of_an_earlier_start_may_be_gone() -> None:
    assert cost(view(99, 94, 40, epoch=2), CopyWatch()) == NodeLoss(60, 40, "durable")


def test_copies_that_a_start_has_made_of_what_it_began_from_count() -> None:
    """The new nodes hold some of them. What another start had made may be gone, however often the job began there."""
    seen = replace(view(94, 94, 40, epoch=3), committed=CheckpointId(1, 94))
    before, now = (replace(seen, copied=Copied(CheckpointId(1, 94), start)) for start in (2, 3))
    assert cost(before, CopyWatch()) == NodeLoss(60, 40, "durable")
    assert cost(now, CopyWatch(), reached=94) == NodeLoss(0, 94, "peer")


def test_why_there_were_no_copies_is_forgotten_once_they_are_made_anew() -> None:
    watch, seen = CopyWatch(), view(None, 94, epoch=2)
    watch.look(seen, 0.0)
    watch.given_up("no room")
    watch.look(replace(seen, copied=Copied(CheckpointId(1, 94), 2)), 1.0)
    assert not watch.problem


def test_a_start_that_has_nothing_to_copy_yet_is_not_late() -> None:
    watch = CopyWatch()
    watch.look(view(None, 94, epoch=2), 0.0)
    assert watch.waited(1e6) == 0.0
    watch.look(view(95, 94, epoch=2), 1e6)
    assert watch.waited(1e6 + 3) == 3.0


@pytest.mark.parametrize(
    ("problem", "seconds", "reached", "late"),
    [
        ("no room", FAILING, 100, False),
        ("no room", FAILING + 1, 100, True),
        ("no room", SOON - 1, 5000, False),
        ("no room", SOON + 1, 5000, True),
        ("", FAILING + 1, 5000, False),  # the links are slow
        ("", SLOW + 1, 100, True),
    ],
)
def test_when_somebody_must_look(problem: str, seconds: float, reached: int, late: bool) -> None:
    watch, seen = CopyWatch(), view(99, 50)
    watch.look(seen, 10.0)
    if problem:
        watch.given_up(problem)
    watch.look(seen, 20.0)  # nothing has changed
    found = cost(seen, watch, now=10.0 + seconds, reached=reached)
    assert (found.late, found.why, found.waited) == (late, problem, seconds)
    assert cost(seen, watch, now=10.0 + seconds, reached=reached, copies=False).late is False
    watch.look(view(100, 99), 10.0 + seconds)  # the next step is safe
    assert cost(view(100, 99), watch, now=11.0 + seconds, reached=reached) == NodeLoss(reached - 99, 99, "peer", 1.0)
