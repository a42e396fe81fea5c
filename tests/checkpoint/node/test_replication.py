"""Peer replication: handling of late messages and the choice of replica buffers."""

from __future__ import annotations

from dataclasses import replace
from itertools import permutations

import pytest

from baftd.checkpoint.commit.machine import JobCoordinator, Policy, Withdrawn
from baftd.checkpoint.commit.peer import AGAIN
from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.ids import CheckpointId, Copied, Token
from baftd.checkpoint.model.metadata import (
    EpochFacts,
    Ready,
    RestoredRank,
    Verdict,
    next_incarnation,
)
from baftd.checkpoint.node.commands import (
    SendCopyFailed,
    SendRestored,
    StartCopies,
)
from baftd.checkpoint.node.machine import NodeJob
from baftd.checkpoint.node.slots import HeaderFacts, table_records
from baftd.checkpoint.recovery.codec import inventory_from, inventory_record
from baftd.checkpoint.recovery.planner import RestorePlan
from baftd.checkpoint.redundancy.replica_buffers import are_left, place_for
from tests.checkpoint.replication_harness import NODE, STORE, WRITER, Job, reports


def test_a_late_answer_about_older_copies_answers_nothing_else() -> None:
    job = Job()
    first = job.step(1)
    (said,) = reports(job.node.copied(0, first, {}).announce)
    answer = job.say(said)
    job.node.take_answer(answer)
    second = job.step(2)
    (lost,) = reports(job.node.copied(0, second, {}).announce)
    job.node.take_answer(answer)
    again = [report for report in reports(job.node.resend().announce) if report.tier == "peer"]
    assert [report.shard.checkpoint for report in again] == [lost.shard.checkpoint] == [second]


def test_copies_of_an_earlier_start_count_for_nothing() -> None:
    job = Job()
    (late,) = reports(job.node.copied(0, job.step(1), {}).announce)
    job.start()
    copying = job.step(2)
    for step in (1, 2):
        old = replace(late, shard=replace(late.shard, step=step))
        assert job.say(old).verdict is Verdict.FENCED
    assert (job.coordinator.peer, job.coordinator.view.copying) == (None, copying)


def test_what_a_start_begins_from_is_copied_until_it_has_a_step_of_its_own() -> None:
    """A node that is new holds no copies of the others' shards: one of them may be the next that is lost."""
    job = Job()
    first = job.step(1)
    for ends in (True, False):
        job.start()
        (said,) = [order for order in job.node.restored(0, job.token).announce if isinstance(order, SendRestored)]
        job.coordinator.restored(said.restored, 0.0)
        (order,) = [o for o in job.node.take_view(job.coordinator.view).announce if isinstance(o, StartCopies)]
        assert (order.token, order.checkpoint, [one.checkpoint for one in order.shards]) == (job.token, first, [first])
        if ends:
            (report,) = reports(job.node.copied(0, first, {}).announce)
            assert (job.say(report).verdict, job.coordinator.peer) == (Verdict.COMMITTED, first)
    assert job.step(2) == job.coordinator.view.copying


def test_what_a_start_begins_from_is_tried_again() -> None:
    """The first step of its own may take minutes."""
    job = Job()
    first = job.step(1)
    job.start()
    job.load()
    core = job.coordinator
    for pause in (0.0, 60.0):
        now = 100.0 + pause
        assert core.view.copying == first
        core.copy_failed(job.token, 1, 0, "a node was away", pause, now)
        assert core.view.copying is None
        wait = core.next_tick(now)
        assert wait == max(AGAIN, pause)
        core.tick(now + wait - 0.1)
        assert core.view.copying is None
        core.tick(now + wait)
    assert core.view.copying == first


def test_an_older_step_that_a_start_begins_from_is_copied() -> None:
    """Somebody has gone back by hand: what was safe before counts for nothing."""
    job = Job()
    first = job.step(1)
    (said,) = reports(job.node.copied(0, first, {}).announce)
    job.say(said)
    second = job.step(2)
    (said,) = reports(job.node.copied(0, second, {}).announce)
    job.say(said)
    assert job.coordinator.peer == second
    job.start(first)
    job.load()
    assert (job.coordinator.peer, job.coordinator.view.copying) == (None, first)
    (said,) = reports(job.node.copied(0, first, {}).announce)
    job.say(said)
    job.node.take_view(job.coordinator.view)
    assert job.node.newest_copied == job.coordinator.view.copied == Copied(first, 2)


def test_a_node_that_was_away_answers_for_what_the_start_begins_from_again() -> None:
    """It was taken for lost while that was being copied, and has kept its memory."""
    core, first = JobCoordinator("job", store=STORE, policy=Policy(copies=True)), CheckpointId(1, 1)
    for epoch, parent in enumerate((None, first)):
        plan = RestorePlan(parent, None, 0, 2, {}, (), 1)
        core.open_epoch(f"{epoch + 1:032x}", plan, world=2, expected=epoch, now=0.0)
    assert core.token is not None

    def load(rank: int) -> None:
        assert core.token is not None
        core.join(f"n{rank}", NODE, None, 0.0)
        core.restored(RestoredRank(STORE, f"n{rank}", NODE, core.token, rank, first, (rank,)), 0.0)

    load(0)
    load(1)
    assert (core.view.copying, core.intact) == (first, True)
    core.node_lost("n1", NODE, "silent")
    core.copy_failed(core.token, 1, 0, "n1 does not answer", 0.0, 0.0)
    core.tick(AGAIN)
    assert (core.view.copying, core.intact) == (None, False)
    load(1)
    core.tick(AGAIN)
    assert (core.view.copying, core.intact) == (first, True)


@pytest.mark.parametrize("order", list(permutations(range(3))), ids=str)
def test_what_a_start_begins_from_is_copied_whoever_has_it_from_before(order: tuple[int, ...]) -> None:
    """Ranks have moved to other nodes. Those they have left still hold their shards, and say so before or after the
    nodes on which they are now."""
    core, first = JobCoordinator("job", store=STORE, policy=Policy(copies=True)), CheckpointId(1, 1)
    for epoch, parent in enumerate((None, first)):
        plan = RestorePlan(parent, None, 0, 3, {}, (), 1)
        core.open_epoch(f"{epoch + 1:032x}", plan, world=3, expected=epoch, now=0.0)
    assert core.token is not None
    for rank in order:
        core.join(f"n{rank}", NODE, None, 0.0)
        held = tuple({rank, (rank + 1) % 3})
        core.restored(RestoredRank(STORE, f"n{rank}", NODE, core.token, rank, first, held), 0.0)
    assert (core.view.committed, core.view.copying) == (first, first)
    assert core.places == {rank: (f"n{rank}", NODE) for rank in range(3)}
    assert Withdrawn(first, (1,), "node n1 is lost: silent") in core.node_lost("n1", NODE, "silent").announce


def test_everybody_learns_which_start_had_the_copies_made() -> None:
    """A coordinator that comes back, one that was wiped, and a daemon that comes back; older word changes nothing."""
    job = Job()
    first = job.step(1)
    for epoch in (1, 2, 3):
        if epoch > 1:
            job.start()
            job.load()
        (report,) = reports(job.node.copied(0, first, {}).announce)
        before = job.coordinator.view
        job.say(report)
        view = job.coordinator.view
        assert (view.copied, view.copied_now, before.copied_now) == (Copied(first, epoch), True, False)
        job.node.take_view(view)
        assert job.node.hear_copied(Copied(first, epoch - 1)) == Ready()
        assert job.node.newest_copied == view.copied

        records, inventory = job.coordinator.to_records(), job.node.inventory()
        assert JobCoordinator.replay("job", records, store=STORE, policy=Policy(copies=True)).view.copied == view.copied
        wiped = JobCoordinator("job", store=STORE, policy=Policy(copies=True))
        wiped.join("n0", NODE, inventory_from(inventory_record(inventory)), 0.0)
        assert wiped.view.copied == view.copied
        journal = [job.node.copied_record()]
        again, _ = NodeJob.rebuild("job", "n0", NODE, history=job.node.history, records=journal, headers={})
        assert again.newest_copied == view.copied


def test_a_daemon_that_comes_back_knows_who_has_loaded() -> None:
    """Its process says so once, and the first step may take minutes: until then nobody else has that rank's shard."""
    job = Job()
    first = job.step(1)
    journals = []
    for _ in range(2):
        job.start()
        (said,) = [order for order in job.node.restored(0, job.token).announce if isinstance(order, SendRestored)]
        job.coordinator.restored(said.restored, 0.0)
        journals.append(job.node.loaded_records())
    table = job.node.tables[0]
    headers = {(0, one.index): HeaderFacts(one.state, one.generation, one.shard, WRITER) for one in table}
    for journal, ranks in zip(journals, (0, 1), strict=True):  # the first is of the start before
        records = [*journal, *table_records(table)]
        again, _ = NodeJob.rebuild("job", "n0", NODE, history=job.node.history, records=records, headers=headers)
        assert again.takes_part(job.token) == bool(ranks)
        told = again.joined(job.coordinator.view).announce
        assert [order.restored.checkpoint for order in told if isinstance(order, SendRestored)] == [first] * ranks
        (order,) = [order for order in told if isinstance(order, StartCopies)]
        assert [shard.checkpoint for shard in order.shards] == [first] * ranks


def test_a_shard_that_is_lost_while_it_is_copied_gives_the_step_up() -> None:
    """Else the step would be waited for, and its slots kept, for as long as the start trains."""
    job = Job()
    checkpoint = job.step(1)
    job.node.damaged(0, checkpoint, "a bit flipped")
    job.step(2)
    ready = job.node.resend()
    assert [order.step for order in ready.announce if isinstance(order, SendCopyFailed)] == [1]


def test_who_keeps_copies_is_told_which_count() -> None:
    job = Job()
    first = job.step(1)
    (said,) = reports(job.node.copied(0, first, {}).announce)
    job.node.take_answer(job.say(said))
    job.step(2)
    for heard in (True, False):  # or its daemon has just started
        keeper = NodeJob("job", "n1", NODE, history=History.replay(job.coordinator.history.to_records()))
        if heard:
            keeper.joined(replace(job.coordinator.view, copied=None))
        keeper.hear_copied(Copied(first, 1))
        assert keeper.newest_copied == Copied(first, 1)


def test_what_was_copied_when_the_coordinator_was_lost_is_kept() -> None:
    """It may have become safe, and other nodes may have heard that and have given up what was before."""
    job = Job()
    checkpoint = job.step(1)
    job.step(2)
    view = job.coordinator.view
    assert view.copying == CheckpointId(1, 1)
    new = replace(view, store=next_incarnation(STORE, 3), copying=None, committed=None)
    job.node.take_view(new)
    assert job.node.holding(0, checkpoint) is not None
    job.node.take_view(replace(new, version=new.version + 1, committed=view.committed))  # nobody has heard so
    assert job.node.holding(0, checkpoint) is None


@pytest.mark.parametrize(
    ("held", "safe", "place"),
    [
        ({}, None, 0),
        ({0: (2, 4)}, (2, 4), 1),
        ({0: (2, 4), 1: (2, 5)}, (2, 4), 1),
        ({0: (2, 5), 1: (2, 4)}, (2, 4), 0),
        ({0: (2, 5), 1: (2, 4)}, None, 1),
        ({0: (1, 3), 1: (1, 9)}, None, 1),
    ],
    ids=["empty", "beside", "newer than safe", "the other way", "the oldest", "abandoned first"],
)
def test_a_new_copy_never_takes_the_place_of_what_counts(
    held: dict[int, tuple[int, int]], safe: tuple[int, int] | None, place: int
) -> None:
    history = History()
    history.merge([EpochFacts(Token(1, "1" * 32), 1, None), EpochFacts(Token(2, "2" * 32), 1, CheckpointId(1, 3))])
    lying = {at: CheckpointId(*one) for at, one in held.items()}
    counts = Copied(CheckpointId(*safe), 2) if safe is not None else None
    assert place_for(lying, (), counts, history) == place
    assert place_for(lying, (1 - place,), counts, history) is None


def test_copies_go_when_the_newest_ones_lie_elsewhere() -> None:
    old, new = CheckpointId(1, 3), CheckpointId(1, 5)
    assert are_left([old], new)
    assert not are_left([old, new], new)
    assert not are_left([old], None)
