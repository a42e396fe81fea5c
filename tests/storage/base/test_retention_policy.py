"""What the retention policy keeps as a job goes on, in virtual time and without files."""

import random
from dataclasses import replace

import pytest

from baftd.checkpoint.model.divergence import Divergence
from baftd.checkpoint.model.framework_limit import FrameworkLimit
from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.ids import CheckpointId
from baftd.storage.base.interface import DurableCheckpoint
from baftd.storage.base.retention import MAX_REQUESTED, Limits, Policy, requested_tag, shed_tag
from baftd.storage.base.tags import PIN, Tag, tags_of
from tests.support.images import token

MINUTE, HOUR, DAY = 60.0, 3600.0, 86400.0
GRACE = 7 * DAY
SIZE = 1000


class Store:
    """One store of a job. It has room for `capacity` checkpoints."""

    def __init__(self, keep=None, capacity=10**6, history=None):
        self.policy, self.capacity = Policy(keep, 0, GRACE), capacity
        self.history, self.now = history or History(), 20_000 * DAY
        self.stored, self.tags = {}, []
        if history is None:
            self.resume(None)

    def resume(self, parent):
        epoch = self.history.epoch
        self.history.open_epoch(token(epoch + 1, attempt=epoch + 1), world=1, parent=parent, expected=epoch)

    def write(self, step, *, after=10 * MINUTE, requested=False, limit=None):
        assert len(self.stored) < self.capacity, "the checkpoint does not fit"
        self.now += after
        checkpoint = CheckpointId(self.history.epoch, step)
        self.stored[checkpoint] = DurableCheckpoint(
            "gpt", checkpoint, "complete", "", nbytes=SIZE, written_at=self.now, framework_limit=limit
        )
        if requested:
            self.tags.append(requested_tag(checkpoint, self.now))
        self.retain()
        return checkpoint

    def decide(self, **options):
        return self.policy.decide(list(self.stored.values()), self.tags, self.history, self.now, **options)

    def retain(self):
        decision = self.decide()
        self.tags += decision.new_tags
        self.delete(decision.expired)
        self.delete(decision.to_shed((self.capacity - len(self.stored)) * SIZE))

    def delete(self, checkpoints):
        for checkpoint in checkpoints:
            del self.stored[checkpoint]
            for tag in tags_of(self.tags, checkpoint):
                self.tags.remove(tag)

    def diverge(self, first_step):
        head = self.history.head
        marked = replace(head, divergences=(Divergence(first_step, None, 0, "weight"),), revision=head.revision + 1)
        self.history.merge([marked])

    @property
    def steps(self):
        return sorted(checkpoint.step for checkpoint in self.stored)

    @property
    def lineage(self):
        return sorted(checkpoint for checkpoint in self.stored if not self.history.is_abandoned(checkpoint))

    def has_age(self, period, slack):
        ages = [self.now - self.stored[checkpoint].written_at for checkpoint in self.lineage]
        return any(0.75 * period <= age <= 1.75 * period + slack for age in ages)


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.full) for seed in range(2, 100))])
def test_one_checkpoint_is_about_an_hour_old_and_one_a_day(seed):
    rng, store = random.Random(seed), Store()
    interval = rng.choice([5, 10, 17, 30]) * MINUTE
    store.now += rng.uniform(0, DAY)
    began, step = store.now + 1.2 * interval, 0
    while store.now < began + 4 * DAY:
        step += 1
        newest = store.write(step, after=interval * rng.uniform(0.8, 1.2))
        if rng.random() < 0.01:
            store.resume(newest)
        for period in (HOUR, DAY):
            assert store.now - began < period or store.has_age(period, slack=1.2 * interval), (step, period)
        assert len(store.stored) <= Limits.of(None).full_space - 1


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.full) for seed in range(1, 100))])
def test_a_store_that_joins_later_keeps_its_part_of_what_the_others_keep(seed):
    """With pauses, rollbacks, requested saves, and clocks that differ."""
    rng, first, step = random.Random(seed), Store(), 0
    stores, written = [first], {}
    for _ in range(300):
        if rng.random() < 0.02 and len(stores) < 4:
            stores.append(Store(history=first.history))
        if rng.random() < 0.01 and first.stored:
            parent = rng.choice(first.lineage)
            first.resume(parent)
            step = parent.step
        step += 1
        now = first.now + rng.choice([10 * MINUTE] * 30 + [-3 * MINUTE, 5 * HOUR, DAY])
        is_requested = rng.random() < 0.05
        for store in stores:
            store.now = now
            written.setdefault(store, set()).add(store.write(step, after=0, requested=is_requested))
            assert written[store].intersection(first.lineage) <= store.stored.keys()


def test_the_ages_return_after_a_rollback_and_a_clock_that_was_wrong():
    store = Store()
    for step in range(1, 300):
        store.write(step)
    hour_old = store.lineage[-4]
    store.resume(hour_old)
    store.write(hour_old.step + 1)
    assert store.has_age(DAY, slack=10 * MINUTE)
    store.write(400, after=-365 * DAY)
    for step in range(401, 700):
        store.write(step)
    assert store.has_age(HOUR, slack=10 * MINUTE)
    assert store.has_age(DAY, slack=10 * MINUTE)
    assert len([checkpoint for checkpoint in store.lineage if checkpoint.step >= 400]) <= 7


def test_requested_checkpoints_stay_up_to_the_stated_number():
    store = Store()
    for step in range(1, 2 * MAX_REQUESTED + 21):
        store.write(step, after=1, requested=step % 2 == 0)
    assert store.steps == [1, *range(22, 219, 2), 219, 220]


def test_a_limit_is_exact_but_spares_pins_and_the_last_good_step():
    for store, limit in ((Store(keep=2), FrameworkLimit(5)), (Store(), FrameworkLimit(2))):
        store.tags.append(Tag(PIN, "best", CheckpointId(1, 3), 0.0))
        store.diverge(200)
        for step in range(1, 220):
            store.write(step, requested=True, limit=limit)
        assert store.steps == [3, 198, 199, 219]


@pytest.mark.parametrize(
    ("limit", "expected"),
    [
        (FrameworkLimit(5), range(116, 121)),
        (FrameworkLimit(10, is_default=True), [1, 7, *range(111, 121)]),
        (FrameworkLimit(0), [1, 7, *range(21, 121)]),
    ],
)
def test_a_frameworks_limit_outlives_its_trainers(limit, expected):
    store = Store()
    for step in range(1, 120):
        store.write(step, after=1, requested=step == 7, limit=limit)
    store.write(120, after=1)
    assert store.steps == list(expected)


def test_a_frameworks_limit_ends_with_its_branch():
    store = Store()
    store.write(50, limit=FrameworkLimit(2))
    store.resume(None)
    for step in range(1, 7):
        store.write(step, requested=True)
    assert len(store.lineage) == 6


def test_a_small_store_sheds_the_least_valuable_and_leaves_room_for_two_writes():
    store = Store(capacity=9)
    store.tags.append(Tag(PIN, "best", CheckpointId(1, 5), 0.0))
    for step in range(1, 400):
        store.write(step, requested=step % 50 == 0)
        assert len(store.stored) <= 7
    assert store.steps == [5, 250, 300, 350, 397, 398, 399]


def test_many_requested_checkpoints_leave_room_for_another_job():
    store = Store(capacity=53)
    for step in range(1, 80):
        store.write(step, requested=True)
    assert store.steps == list(range(37, 80))


def test_a_store_that_holds_only_the_required_ones_keeps_those():
    store = Store(capacity=4)
    for step in range(1, 20):
        store.write(step, requested=True)
    assert store.steps == [17, 18, 19]


def test_an_abandoned_branch_stays_but_does_not_keep_the_new_one_from_saving():
    store = Store(capacity=14)
    for step in range(101, 113):
        store.write(step, requested=True)
    store.resume(None)
    store.write(1, requested=True)
    assert store.steps == [1, *range(102, 113)]
    for step in range(2, 30):
        store.write(step, requested=True)
    assert store.steps == [*range(22, 30), *range(109, 113)]


def test_only_requested_checkpoints_outlive_the_grace_period():
    store = Store()
    for step in (101, 102, 103):
        store.write(step, requested=step == 102)
    store.resume(None)
    store.write(1)
    assert store.steps == [1, 101, 102, 103]
    store.write(2, after=GRACE)
    assert store.steps == [1, 2, 102]


def test_a_branch_that_is_abandoned_again_gets_a_new_grace_period():
    store = Store(keep=10)
    early, late = store.write(2), store.write(4)
    store.resume(early)
    store.write(3)
    store.resume(late)
    store.resume(early)
    store.write(3, after=GRACE)
    assert late in store.stored
    store.write(5, after=GRACE)
    assert late not in store.stored


def test_a_quota_costs_checkpoints_once_for_each_write():
    store, plenty = Store(), 10**15
    written = [store.write(step, requested=True) for step in range(1, 11)]
    writing = CheckpointId(1, 11)
    assert store.decide(writing=writing, full=True).to_shed(plenty) == []
    assert store.decide(writing=writing, full=True).to_shed(plenty, is_over_quota=True) == written[:2]
    store.tags += [shed_tag(checkpoint, writing, 0.0) for checkpoint in written[:2]]
    assert store.decide(writing=writing, full=True).expired == written[:2], "another node finishes the deletion"
    store.delete(written[:2])
    assert store.decide(writing=writing, full=True).to_shed(plenty, is_over_quota=True) == []
    assert store.decide(writing=CheckpointId(1, 12), full=True).to_shed(plenty, is_over_quota=True) == written[2:4]
    assert store.decide().stale_tags == store.tags[-2:]


def test_nothing_is_shed_in_vain():
    store = Store()
    for step in range(1, 11):
        store.write(step, requested=True)
    assert store.decide().to_shed(-100 * SIZE) == store.decide().to_shed(-100 * SIZE, is_over_quota=True) == []
