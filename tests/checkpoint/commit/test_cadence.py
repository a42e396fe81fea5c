"""Agreeing on a snapshot schedule: the longest proposal wins, and late ranks report skips."""

from __future__ import annotations

import itertools
import random
import time
from dataclasses import replace

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from baftd.checkpoint.commit.cadence import CADENCE_MARGIN, CADENCE_MARGIN_SECONDS, CadenceAgreement
from baftd.checkpoint.commit.events import CommitPolicy, NodeNotJoined, PublishView
from baftd.checkpoint.commit.machine import JobCoordinator
from baftd.checkpoint.model.cadence import CadenceProposal, SnapshotCadence, is_probe
from baftd.checkpoint.model.ids import CheckpointId, FencingToken, next_incarnation
from baftd.checkpoint.model.metadata import ShardMetadata
from baftd.checkpoint.model.records import Effects, Record
from baftd.checkpoint.model.reports import ShardReport
from baftd.checkpoint.model.view import JobView
from baftd.checkpoint.recovery.planner import RestorePlan, plan_restore
from baftd.errors import Fenced, FormatError, UsageError

STORE = next_incarnation(None, 1)
INSTANCE = next_incarnation(None, 7)
NEXT_INSTANCE = next_incarnation(INSTANCE, 8)


def token(epoch: int) -> FencingToken:
    return FencingToken(epoch, f"{epoch:032x}")


def coordinator(*, fixed: bool = False, interval: int = 1, world: int = 2, nodes: int = 2) -> JobCoordinator:
    core = JobCoordinator("job", store=STORE, policy=CommitPolicy(interval=interval, interval_fixed=fixed))
    core.open_epoch(token(1).incarnation, plan_restore(core.history, []), world=world, expected=0, now=0.0)
    for node in range(nodes):
        core.join(f"n{node}", INSTANCE, None, 0.0)
    return core


def restart(core: JobCoordinator, records: list[Record] | None = None) -> JobCoordinator:
    kept = core.to_records() if records is None else records
    return JobCoordinator.replay("job", kept, store=next_incarnation(STORE, 2), policy=core.policy)


def proposal(node: int, every: int, probe: int = 0, **more: object) -> CadenceProposal:
    return CadenceProposal(f"n{node}", every, probe, **more)  # type: ignore[arg-type]


def commit_step(core: JobCoordinator, step: int) -> list[JobView]:
    """Report the step from both ranks, and return the views that the coordinator publishes."""
    published = []
    for rank in (0, 1):
        shard = ShardMetadata(token(core.history.epoch), rank, 2, step, step, b"tree", b"root%d" % rank, 1)
        published += views(core.report(ShardReport(core.store, "n0", INSTANCE, shard, "memory", step, (step,)), 0.0))
    return published


def views(effects: Effects[object]) -> list[JobView]:
    return [event.view for event in effects.actions if isinstance(event, PublishView)]


# ---------------------------------------------------------------- values


def test_earlier_cadences_apply_to_steps_before_a_change() -> None:
    cadence = SnapshotCadence(20, 4, 0, (SnapshotCadence(0, 1), SnapshotCadence(10, 5)))
    assert [step for step in range(1, 30) if cadence.is_due(step)] == [*range(1, 10), 10, 15, 20, 24, 28]
    later = SnapshotCadence(20, 4, 0, (SnapshotCadence(10, 5),))
    assert later.is_due(5)
    assert not later.is_due(6)


def test_probe_steps_occur_irregularly_at_about_the_requested_rate() -> None:
    probes = [step for step in range(1, 64 * 500) if is_probe(step, 64)]
    assert 400 < len(probes) < 600
    distances = {later - earlier for earlier, later in itertools.pairwise(probes)}
    assert len(distances) > 100, "not at regular distances: what repeats every 64 steps would be taken for overhead"
    assert not any(is_probe(step, 0) for step in range(1000))


simple = st.builds(SnapshotCadence, st.integers(0, 60), st.integers(1, 12), st.sampled_from([0, 1, 3, 8]))
cadences = st.builds(
    lambda one, earlier: replace(one, earlier=tuple(sorted(earlier, key=lambda c: c.from_step))),
    simple,
    st.lists(simple, max_size=3, unique_by=lambda cadence: cadence.from_step),
)


@given(cadences, cadences, st.integers(0, 80))
@example(SnapshotCadence(0, 1), SnapshotCadence(0, 5), 14)
def test_a_late_rank_finds_its_newest_missed_step_unless_it_saved_a_later_one(
    known: SnapshotCadence, new: SnapshotCadence, at: int
) -> None:
    missed = new.missed(known, at)
    lost = [step for step in range(1, at + 1) if new.is_due(step) and not known.is_due(step)]
    held = [step for step in range(1, at + 1) if new.is_due(step) and known.is_due(step)]
    if missed is not None:
        assert missed in lost
    newest = max([*held, missed or 0], default=0)
    assert all(step <= newest for step in lost), "the rank's report of a newer step aborts all earlier ones"
    assert (missed is None) == (max(lost, default=0) <= max(held, default=0))


def test_finding_missed_steps_is_fast_for_a_long_interval() -> None:
    begun = time.process_time()
    for _ in range(100):
        assert SnapshotCadence(0, 10**9).missed(SnapshotCadence(0, 7), 10**9 - 1) is None
        assert SnapshotCadence(0, 10**9).missed(SnapshotCadence(0, 7), 3 * 10**9) == 3 * 10**9
    assert time.process_time() - begun < 1.0


# ---------------------------------------------------------------- combining proposals


def test_the_job_uses_the_longest_proposed_interval() -> None:
    core = coordinator()
    assert core.view.cadence == SnapshotCadence(0, 1)
    assert core.view.cadence_by is None
    first = core.propose(token(1), INSTANCE, proposal(0, 3, rank=2, why="rank 2 needs 3"))
    assert [record["k"] for record in first.records] == ["cadence"]
    assert views(first)[0].cadence.every == 3
    assert views(first)[0].cadence_by == proposal(0, 3, rank=2, why="rank 2 needs 3")
    less = core.propose(token(1), INSTANCE, proposal(1, 2, rank=5))
    assert less == Effects(), "another node that needs less changes nothing"
    more = core.propose(token(1), INSTANCE, proposal(1, 4, rank=5))
    assert core.view.cadence.every == 4
    assert (core.view.cadence_by or proposal(9, 1)).rank == 5
    assert views(more)
    core.propose(token(1), INSTANCE, proposal(1, 1, rank=5))
    assert core.view.cadence.every == 3, "a withdrawn proposal no longer counts"
    assert (core.view.cadence_by or proposal(9, 1)).rank == 2


def test_a_repeated_proposal_is_ignored_and_a_new_reason_is_only_published() -> None:
    core = coordinator()
    core.propose(token(1), INSTANCE, proposal(0, 3))
    version = core.view.version
    assert core.propose(token(1), INSTANCE, proposal(0, 3)) == Effects()
    assert core.propose(token(1), INSTANCE, proposal(1, 1)) == Effects()
    assert core.view.version == version
    effects = core.propose(token(1), INSTANCE, proposal(0, 3, why="for another reason"))
    assert (effects.records, len(views(effects))) == ((), 1), "a new reason is published, but not written to disk"


def test_the_longest_probe_interval_wins_unless_a_node_disables_probes() -> None:
    core = coordinator()
    core.propose(token(1), INSTANCE, proposal(0, 1, 64))
    assert core.view.cadence.probe == 64
    core.propose(token(1), INSTANCE, proposal(1, 1, 256))
    assert core.view.cadence.probe == 256
    core.propose(token(1), INSTANCE, proposal(1, 1, 0))
    assert core.view.cadence.probe == 0


def test_the_proposal_of_a_lost_node_is_dropped() -> None:
    core = coordinator()
    core.propose(token(1), INSTANCE, proposal(0, 2))
    core.propose(token(1), INSTANCE, proposal(1, 9))
    lost = core.node_lost("n1", INSTANCE, "its lease has run out")
    assert core.view.cadence.every == 2
    assert [record["k"] for record in lost.records] == ["cadence"]
    assert views(lost)[-1].cadence.every == 2
    core.node_lost("n0", INSTANCE, "too")
    assert core.view.cadence.every == 2, "without any proposal, the interval is unchanged"


def test_a_proposal_is_dropped_when_its_node_joins_with_a_new_instance_id() -> None:
    core = coordinator()
    core.propose(token(1), INSTANCE, proposal(0, 2))
    core.propose(token(1), INSTANCE, proposal(1, 9))
    core.join("n1", INSTANCE, None, 0.0)
    assert core.view.cadence.every == 9, "a restarted daemon that still has its slots"
    joined = core.join("n1", NEXT_INSTANCE, None, 0.0)
    assert core.view.cadence.every == 2
    assert [record["k"] for record in joined.records] == ["cadence"]
    assert core.propose(token(1), INSTANCE, proposal(1, 9)).actions == (NodeNotJoined("n1", INSTANCE),)
    assert core.view.cadence.every == 2


def test_proposals_with_a_wrong_fencing_token_invalid_values_or_an_unknown_node_are_refused() -> None:
    core = coordinator()
    with pytest.raises(Fenced):
        core.propose(FencingToken(1, "f" * 32), INSTANCE, proposal(0, 2))
    for wrong in (proposal(0, 0), proposal(0, -3), proposal(0, 1, -1), proposal(0, 1, 1)):
        with pytest.raises(UsageError):
            core.propose(token(1), INSTANCE, wrong)
    assert isinstance(core.propose(token(1), INSTANCE, proposal(7, 2)).actions[0], NodeNotJoined)
    assert core.view.cadence == SnapshotCadence(0, 1)


def test_a_fixed_interval_is_the_minimum() -> None:
    core = coordinator(fixed=True, interval=4)
    for proposed, expected in ((2, 4), (9, 9), (1, 4)):
        core.propose(token(1), INSTANCE, proposal(0, proposed, 64))
        assert (core.view.cadence.every, core.view.cadence.probe) == (expected, 0)


# ---------------------------------------------------------------- when a change takes effect


def test_the_old_cadence_applies_until_a_margin_after_the_reported_step() -> None:
    core = coordinator()
    commit_step(core, 40)
    core.propose(token(1), INSTANCE, proposal(0, 5))
    cadence = core.view.cadence
    assert cadence.from_step == 40 + CADENCE_MARGIN
    assert [step for step in range(44, 60) if cadence.is_due(step)] == [44, 45, 46, 47, 50, 55]


def test_the_margin_allows_for_unreported_progress_between_snapshots() -> None:
    core = coordinator(interval=100)
    commit_step(core, 200)
    core.propose(token(1), INSTANCE, proposal(0, 1))
    assert core.view.cadence.from_step >= 299 + CADENCE_MARGIN
    informed = coordinator(interval=100)
    commit_step(informed, 200)
    informed.propose(token(1), INSTANCE, proposal(0, 1, step=231))
    assert informed.view.cadence.from_step == 231 + CADENCE_MARGIN, "unless the node reports their step"


def test_the_margin_is_measured_in_seconds_when_steps_are_short() -> None:
    core = coordinator()
    core.propose(token(1), INSTANCE, proposal(0, 2, step=10, step_seconds=0.001))
    assert core.view.cadence.from_step == 10 + round(CADENCE_MARGIN_SECONDS / 0.001)
    slow = coordinator()
    slow.propose(token(1), INSTANCE, proposal(0, 2, step=10, step_seconds=4.0))
    assert slow.view.cadence.from_step == 10 + CADENCE_MARGIN
    tiny = coordinator()
    tiny.propose(token(1), INSTANCE, proposal(0, 2, step=10, step_seconds=1e-9))
    assert tiny.view.cadence.from_step < 100_000


def test_a_new_attempt_inherits_the_cadence_but_not_the_proposals() -> None:
    core = coordinator()
    commit_step(core, 3)
    core.propose(token(1), INSTANCE, proposal(0, 7))
    plan = RestorePlan(CheckpointId(1, 3), token(1), 2, 3, {}, (), 3)
    core.open_epoch(token(2).incarnation, plan, world=2, expected=1, now=0.0)
    assert core.view.cadence == SnapshotCadence(0, 7)
    with pytest.raises(Fenced):
        core.propose(token(1), INSTANCE, proposal(0, 9))
    core.propose(token(2), INSTANCE, proposal(1, 2))
    assert core.view.cadence.every == 2, "n0's ranks of the previous attempt are gone"


@pytest.mark.parametrize("compacted", [True, False])
def test_the_cadence_and_its_proposal_survive_a_coordinator_restart(compacted: bool) -> None:
    core = coordinator()
    records = list(core.to_records())
    commit_step(core, 40)
    records += core.propose(token(1), INSTANCE, proposal(0, 5, 32, rank=3, why="rank 3 needs 5")).records
    restarted = restart(core, None if compacted else records)
    assert restarted.view.cadence == core.view.cadence
    assert restarted.view.cadence.earlier
    by = restarted.view.cadence_by
    assert by is not None
    assert (by.node, by.every, by.rank, by.why) == ("n0", 5, 3, "rank 3 needs 5")


def test_after_a_restart_a_change_begins_beyond_the_highest_step_ever_seen() -> None:
    core = coordinator()
    commit_step(core, 40)
    restarted = restart(core)
    restarted.set_cadence(3)
    assert restarted.view.cadence.from_step >= 40 + CADENCE_MARGIN


def test_a_cadence_record_with_a_zero_interval_is_refused() -> None:
    agreement = CadenceAgreement(1, fixed=False)
    for wrong in ({"every": 0}, {"every": 2, "earlier": [[0, 0, 0]]}):
        with pytest.raises(FormatError):
            agreement.apply({"k": "cadence", "from": 4, **wrong})
    assert agreement.cadence == SnapshotCadence(0, 1)


def test_excess_changes_are_deferred_until_pending_ones_take_effect() -> None:
    core = coordinator()
    commit_step(core, 40)
    for every in range(2, 9):
        core.propose(token(1), INSTANCE, proposal(0, every, step=39 + every))
    assert core.view.cadence.every == 5
    assert len(core.view.cadence.earlier) <= 6
    commit_step(core, core.view.cadence.from_step + 1)
    assert core.view.cadence.every == 8, "the last proposal takes effect without being repeated"


@given(st.integers(0, 2**32), st.integers(2, 60), st.sampled_from([0.1, 0.4, 1.0]))
@example(3034, 56, 0.4)
def test_ranks_that_receive_views_within_the_margin_agree_on_every_step(seed: int, steps: int, changes: float) -> None:
    """Views arrive several steps late and out of order. A rank ignores those older than its own."""
    rng = random.Random(seed)
    core = coordinator(interval=rng.choice([1, 1, 7]))
    known = [core.view] * 3
    in_flight: list[tuple[int, int, JobView]] = []
    for step in range(1, steps + 1):
        decisions = set()
        for rank in range(3):
            for _, _, view in [one for one in in_flight if one[0] == rank and one[1] <= step]:
                if view.version > known[rank].version:  # as a node does
                    known[rank] = view
            decisions.add(known[rank].cadence.is_due(step))
        assert len(decisions) == 1, f"ranks disagree about step {step}"
        in_flight = [one for one in in_flight if one[1] > step]
        published = []
        if rng.random() < changes:
            proposed = proposal(rng.randrange(2), rng.randint(1, 9), rng.choice([0, 0, 3]), step=step)
            published += views(core.propose(token(1), INSTANCE, proposed))
        if rng.random() < 0.3:
            published += commit_step(core, step)
        for view in published:
            in_flight += [(rank, step + rng.randint(1, CADENCE_MARGIN - 1), view) for rank in range(3)]
