"""The retention policy, tested without files."""

from __future__ import annotations

from typing import Literal

import pytest
from hypothesis import given
from hypothesis import strategies as st

from baftd.checkpoint.model.ids import CheckpointId
from baftd.errors import UsageError
from baftd.storage.base.interface import DurableCheckpoint
from baftd.storage.base.retention import to_delete

State = Literal["complete", "incomplete", "damaged"]


def at(step: int, epoch: int = 1, state: State = "complete", *, in_use: bool = False) -> DurableCheckpoint:
    return DurableCheckpoint("gpt", CheckpointId(epoch, step), state, "/x", in_use=in_use)


def steps(found: list[CheckpointId]) -> list[tuple[int, int]]:
    return [(one.epoch, one.step) for one in found]


def test_the_last_and_every_nth_are_kept() -> None:
    all_of_them = [at(step) for step in range(10, 110, 10)]
    assert steps(to_delete(all_of_them, keep_last=3, current_epoch=1)) == [(1, s) for s in range(10, 80, 10)]
    kept = to_delete(all_of_them, keep_last=2, keep_every=40, current_epoch=1)
    assert steps(kept) == [(1, 10), (1, 20), (1, 30), (1, 50), (1, 60), (1, 70)]
    assert to_delete(all_of_them, keep_last=99, current_epoch=1) == []


@pytest.mark.parametrize("stride", [1, 7, 30, 101, 250])
def test_the_first_checkpoint_at_or_after_each_multiple_is_a_milestone(stride: int) -> None:
    written, found = range(13 + stride, 1100, stride), []
    for step in written:  # retention runs after every write
        found.append(at(step))
        gone = to_delete(found, keep_last=1, keep_every=100, current_epoch=1)
        found = [one for one in found if one.checkpoint not in gone]
    milestones = {min(step for step in written if step >= mark) for mark in range(100, written[-1] + 1, 100)}
    assert {one.checkpoint.step for one in found} == milestones | {written[-1]}


def test_each_branch_has_its_own_milestones() -> None:
    """Epoch 2 resumed from step 105, and epoch 3 from step 203 of epoch 2."""
    found = [at(105), at(210), at(217), at(112, 2), at(203, 2), at(210, 3), at(217, 3)]
    abandoned = {CheckpointId(1, 210), CheckpointId(1, 217)}
    gone = to_delete(found, keep_last=1, keep_every=100, abandoned=abandoned.__contains__, current_epoch=3)
    assert steps(gone) == [(1, 217), (2, 112), (3, 210)]


def test_pinned_ones_and_those_in_use_stay() -> None:
    found = [at(1), at(2), at(3), at(4, state="incomplete"), at(9)]
    gone = to_delete(found, keep_last=1, pinned=[CheckpointId(1, 2), CheckpointId(1, 4)], current_epoch=1)
    assert steps(gone) == [(1, 1), (1, 3)]
    found[3] = at(4, state="incomplete", in_use=True)
    assert steps(to_delete(found, keep_last=1, current_epoch=1)) == [(1, 1), (1, 2), (1, 3)]


def test_abandoned_ones_count_for_nothing_and_wait_for_the_new_epoch() -> None:
    """Epoch 2 branched off at step 20: 30 and 40 of epoch 1 are abandoned."""
    found = [at(10), at(20), at(30), at(40)]

    def abandoned(checkpoint: CheckpointId) -> bool:
        return checkpoint.epoch == 1 and checkpoint.step > 20

    assert steps(to_delete(found, keep_last=1, abandoned=abandoned, current_epoch=2)) == [(1, 10)]
    assert to_delete(found, keep_last=2, abandoned=abandoned, current_epoch=2) == []
    found.append(at(22, epoch=2))
    assert steps(to_delete(found, keep_last=2, abandoned=abandoned, current_epoch=2)) == [(1, 10), (1, 30), (1, 40)]
    assert steps(to_delete(found, keep_last=2, abandoned=abandoned, pinned=[CheckpointId(1, 40)], current_epoch=2)) == [
        (1, 10),
        (1, 30),
    ]


def test_bad_ones_wait_for_good_ones() -> None:
    found = [at(10), at(20, state="damaged"), at(30), at(40, state="incomplete")]
    assert to_delete(found, keep_last=2, current_epoch=1) == []
    found += [at(50), at(60)]
    assert steps(to_delete(found, keep_last=2, current_epoch=1)) == [(1, 10), (1, 20), (1, 30), (1, 40)]
    gone = to_delete(found, keep_last=2, quarantined=[CheckpointId(1, 60)], current_epoch=1)
    assert steps(gone) == [(1, 10), (1, 20), (1, 40)]


def test_nothing_good_nothing_deleted() -> None:
    found = [at(10, state="damaged"), at(20, state="incomplete"), at(30)]
    assert to_delete(found, keep_last=1, quarantined=[CheckpointId(1, 30)], current_epoch=1) == []
    assert to_delete([], keep_last=1, current_epoch=1) == []


def test_nonsense_is_refused() -> None:
    with pytest.raises(UsageError):
        to_delete([], keep_last=0, current_epoch=1)
    with pytest.raises(UsageError):
        to_delete([], keep_last=1, keep_every=-1, current_epoch=1)


@given(data=st.data())
def test_the_newest_good_ones_are_never_given_up(data: st.DataObject) -> None:
    identities = data.draw(
        st.lists(st.builds(CheckpointId, st.integers(1, 3), st.integers(1, 12)), unique=True, max_size=12)
    )
    states: st.SearchStrategy[State] = st.sampled_from(["complete", "complete", "incomplete", "damaged"])
    found = [at(one.step, one.epoch, data.draw(states)) for one in identities]
    some = st.sets(st.sampled_from(identities)) if identities else st.just(set())
    pinned, gone_astray, bad = (data.draw(some) for _ in range(3))
    keep = data.draw(st.integers(1, 4))
    every = data.draw(st.integers(0, 4))
    deleted = to_delete(
        found,
        keep_last=keep,
        keep_every=every,
        pinned=pinned,
        abandoned=gone_astray.__contains__,
        quarantined=bad,
        current_epoch=data.draw(st.integers(1, 3)),
    )
    assert deleted == sorted(set(deleted))
    assert not set(deleted) & pinned
    good = sorted(
        one.checkpoint
        for one in found
        if one.state == "complete" and one.checkpoint not in gone_astray and one.checkpoint not in bad
    )
    assert not set(deleted) & set(good[-keep:])
    assert not good or len(set(good) - set(deleted)) >= min(keep, len(good))
    assert good or not deleted
    if every:
        assert not [one for one in deleted if one in good and one.step % every == 0]


def test_a_write_deletes_the_remains_of_earlier_ones_only() -> None:
    found = [at(step, epoch, "incomplete") for epoch, step in ((1, 90), (2, 10), (2, 20), (2, 30), (2, 40))]
    for complete in ([], [at(5)]):
        gone = to_delete(
            found + complete, keep_last=1, current_epoch=2, pinned=[CheckpointId(2, 10)], writing=CheckpointId(2, 30)
        )
        assert steps(gone) == [(1, 90), (2, 20)]


def test_on_a_full_disk_unusable_checkpoints_do_not_wait_for_more_writes() -> None:
    found = [at(10), at(20, state="damaged"), at(30), at(40, state="damaged"), at(50), at(60)]

    def deleted(resumed_from: int, *, full: bool) -> list[tuple[int, int]]:
        grace = [CheckpointId(1, 60)]
        return steps(
            to_delete(
                found, keep_last=2, current_epoch=2, abandoned=lambda c: c.step > resumed_from, pinned=grace, full=full
            )
        )

    assert deleted(40, full=False) == []
    assert deleted(40, full=True) == [(1, 20), (1, 50)]
    assert deleted(0, full=True) == [], "the new branch has no checkpoint"
