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


def aux_replicated_steps(job: Job) -> list[int]:
    """Return the steps for which the node started an auxiliary-state replication."""
    found = [one.checkpoint for one in job.commands if isinstance(one, StartReplication) and one.aux_only]
    return [checkpoint.step for checkpoint in found if checkpoint is not None]


def steps_in_slots(job: Job) -> set[int]:
    """Return the steps stored in verified slots."""
    return {slot.shard.step for slot in job.node.tables[0].verified_slots() if slot.shard is not None}


@pytest.mark.parametrize(("every", "steps"), [(1, [1, 2, 3, 4, 5, 6, 7, 8]), (4, [4, 8]), (0, [])])
def test_auxiliary_state_is_replicated_at_its_interval(every: int, steps: list[int]) -> None:
    """The full replication of step 1 is in progress throughout."""
    job = Job()
    job.node.set_aux_interval(every)
    for number in range(1, 9):
        job.step(number)
    assert aux_replicated_steps(job) == steps
    assert steps_in_slots(job) == {1, 8, *steps[-2:]}, "the tensors of the last two are there, too"


def test_auxiliary_state_is_replicated_although_no_boundary_is_a_multiple_of_its_interval() -> None:
    job = Job()
    job.node.set_aux_interval(4)
    for number in range(1, 14, 2):
        job.step(number)
    assert aux_replicated_steps(job) == [5, 9, 13]


def test_slot_reuse_keeps_the_replicating_step_and_the_newest_step() -> None:
    """Of five slots, one is granted, one is being fully replicated and one has the newest step. Two are spare."""
    job = Job()
    job.node.set_aux_interval(1)
    for number in range(1, 5):
        job.step(number)
    assert steps_in_slots(job) == {1, 3, 4}
    slot = job.node.send(0, job.coordinator.view.replicating)  # type: ignore[arg-type]
    assert slot is not None
    for number in range(5, 30):
        job.step(number)
        assert {1, number} <= steps_in_slots(job)


def test_the_next_slot_is_granted_before_the_current_snapshot_is_sealed() -> None:
    """A late grant could cost a snapshot. The replicating step and the last replicated step each occupy a slot."""
    job = Job()
    job.node.set_aux_interval(1)
    (report,) = reports(job.node.copied(0, job.step(1), {}).actions)
    job.node.apply_reply(job.deliver(report))
    job.step(2)
    for number in range(3, 20):
        job.step(number)
        assert job.coordinator.view.replicating == CheckpointId(1, 2)
        assert job.granted_early


def test_disabling_auxiliary_state_replication_frees_its_slots() -> None:
    job = Job()
    job.node.set_aux_interval(1)
    for number in range(1, 5):
        job.step(number)
    job.node.set_aux_interval(0)
    assert steps_in_slots(job) == {1, 4}


def test_a_new_attempt_replicates_auxiliary_state_starting_with_the_restored_step() -> None:
    """A replacement node has no replicas, so this applies even if the previous attempt disabled the replication."""
    job = Job()
    job.node.set_aux_interval(1)
    job.step(1)
    job.node.set_aux_interval(0)
    job.start()
    (message,) = [command for command in job.node.restored(0, job.token).actions if isinstance(command, SendRestored)]
    job.coordinator.restored(message.restored, 0.0)
    job.commands += job.node.apply_view(job.coordinator.view).actions
    job.step(2)
    assert aux_replicated_steps(job) == [1, 1, 2]


@given(st.floats(1e-4, 100), st.floats(0.5, 2))
def test_nodes_with_different_snapshot_times_choose_strides_with_common_steps(snapshot: float, factor: float) -> None:
    one, other = replication_stride(snapshot), replication_stride(snapshot * factor)
    assert max(one, other) % min(one, other) == 0
    assert one * snapshot >= min(MIN_AUX_SECONDS, snapshot)
    assert one == 1 or one * snapshot < 2 * MIN_AUX_SECONDS
    assert replication_stride(0.0) == 1, "nothing is known yet"
