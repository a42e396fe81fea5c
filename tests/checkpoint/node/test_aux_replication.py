"""Auxiliary-state replication: which steps are selected and which slots are kept."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from baftd.checkpoint.commit.peer import MIN_AUX_SECONDS
from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.node.commands import SendRestored, StartReplication
from baftd.daemon.replication.aux_replicator import replication_stride
from tests.checkpoint.replication_harness import Job, reports


def lit(job: Job) -> list[int]:
    """Steps of which small state was to be copied."""
    found = [one.checkpoint for one in job.orders if isinstance(one, StartReplication) and one.aux_only]
    return [checkpoint.step for checkpoint in found if checkpoint is not None]


def held(job: Job) -> set[int]:
    """Steps that lie in slots."""
    return {slot.shard.step for slot in job.node.tables[0].verified_slots() if slot.shard is not None}


@pytest.mark.parametrize(("every", "steps"), [(1, [1, 2, 3, 4, 5, 6, 7, 8]), (4, [4, 8]), (0, [])])
def test_of_which_steps_small_state_is_copied(every: int, steps: list[int]) -> None:
    """Whole copies of step 1 are under way all the time."""
    job = Job()
    job.node.set_aux_interval(every)
    for number in range(1, 9):
        job.step(number)
    assert lit(job) == steps
    assert held(job) == {1, 8, *steps[-2:]}, "the tensors of the last two are there, too"


def test_auxiliary_state_is_replicated_although_no_boundary_is_a_multiple_of_its_interval() -> None:
    job = Job()
    job.node.set_aux_interval(4)
    for number in range(1, 14, 2):
        job.step(number)
    assert lit(job) == [5, 9, 13]


def test_a_step_gives_way_only_where_no_slot_is_free() -> None:
    """The rank has 5: one is filled, one holds what is copied whole, one the newest; two are left."""
    job = Job()
    job.node.set_aux_interval(1)
    for number in range(1, 5):
        job.step(number)
    assert held(job) == {1, 3, 4}
    slot = job.node.send(0, job.coordinator.view.replicating)  # type: ignore[arg-type]
    assert slot is not None
    for number in range(5, 30):
        job.step(number)
        assert {1, number} <= held(job)


def test_the_next_slot_is_there_before_the_snapshot_under_way_is_sealed() -> None:
    """Else it may come too late, and cost a snapshot. The step that whole copies are made of and the newest with such
    copies take a slot each."""
    job = Job()
    job.node.set_aux_interval(1)
    (safe,) = reports(job.node.copied(0, job.step(1), {}).actions)
    job.node.apply_reply(job.say(safe))
    job.step(2)
    for number in range(3, 20):
        job.step(number)
        assert job.coordinator.view.replicating == CheckpointId(1, 2)
        assert job.ahead


def test_nothing_stays_once_it_is_known_to_be_of_no_use() -> None:
    job = Job()
    job.node.set_aux_interval(1)
    for number in range(1, 5):
        job.step(number)
    job.node.set_aux_interval(0)
    assert held(job) == {1, 4}


def test_each_start_begins_with_what_it_goes_on_from() -> None:
    """A node that is new has no copies, whatever was decided in the start before."""
    job = Job()
    job.node.set_aux_interval(1)
    job.step(1)
    job.node.set_aux_interval(0)
    job.start()
    (said,) = [order for order in job.node.restored(0, job.token).actions if isinstance(order, SendRestored)]
    job.coordinator.restored(said.restored, 0.0)
    job.orders += job.node.apply_view(job.coordinator.view).actions
    job.step(2)
    assert lit(job) == [1, 1, 2]


@given(st.floats(1e-4, 100), st.floats(0.5, 2))
def test_nodes_that_measure_differently_have_steps_in_common(snapshot: float, factor: float) -> None:
    one, other = replication_stride(snapshot), replication_stride(snapshot * factor)
    assert max(one, other) % min(one, other) == 0
    assert one * snapshot >= min(MIN_AUX_SECONDS, snapshot)
    assert one == 1 or one * snapshot < 2 * MIN_AUX_SECONDS
    assert replication_stride(0.0) == 1, "nothing is known yet"
