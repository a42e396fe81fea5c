"""One rank's slots: grant order, disposition and rebuilding after a restart."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from baftd.checkpoint.model.cadence import SnapshotCadence
from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.ids import CheckpointId, FencingToken, WriterId
from baftd.checkpoint.model.metadata import ShardMetadata
from baftd.checkpoint.model.records import Record
from baftd.checkpoint.model.slot_state import SlotState
from baftd.checkpoint.model.view import JobView
from baftd.checkpoint.node.slots import (
    DAEMON,
    Disposition,
    DispositionReason,
    Slot,
    SlotHeaderInfo,
    SlotTable,
    rebuild_table,
    slot_record,
    table_records,
)
from baftd.errors import FormatError

FREE, FILLING, SEALED, VERIFIED = SlotState
TRAINER = WriterId(100, 1)


def token(epoch: int) -> FencingToken:
    return FencingToken(epoch, f"{epoch:032x}")


def shard(epoch: int, step: int) -> ShardMetadata:
    return ShardMetadata(token(epoch), 0, 1, step, step, b"tree", b"root", 1)


def verified(index: int, epoch: int, step: int, **flags: bool) -> Slot:
    found = Slot(index, 1, VERIFIED, step=step, shard=shard(epoch, step), reported=True)
    return replace(found, **flags)  # type: ignore[arg-type]


def filling(index: int, generation: int = 1, writer: WriterId = TRAINER) -> Slot:
    return Slot(index, generation, FILLING, writer, token(1))


def table(*slots: Slot) -> SlotTable:
    return SlotTable(0, {slot.index: slot for slot in slots})


def history(*parents: tuple[int, int] | None) -> History:
    found = History()
    for epoch, parent in enumerate(parents, 1):
        found.open_epoch(token(epoch), world=1, parent=CheckpointId(*parent) if parent else None, expected=epoch - 1)
    return found


def view(job_history: History, committed: tuple[int, int] | None = None, **more: tuple[object, ...]) -> JobView:
    lists = {"aborted": (), "persist": (), "quarantined": (), **more}
    chosen = CheckpointId(*committed) if committed else None
    return JobView("s", 1, job_history.lineage, chosen, None, cadence=SnapshotCadence(0, 1), **lists)  # type: ignore[arg-type]


# ---------------------------------------------------------------- dispositions

LINEAR, BRANCHED = history(None), history(None, (1, 5))
LINEAR_VIEW, BRANCHED_VIEW = view(LINEAR, (1, 3)), view(BRANCHED, (2, 7))


@pytest.mark.parametrize(
    ("slot", "job_history", "job_view", "reason"),
    [
        (Slot(0), LINEAR, LINEAR_VIEW, DispositionReason.EMPTY),
        (filling(0), LINEAR, LINEAR_VIEW, DispositionReason.GRANTED),
        (Slot(0, 1, SEALED, shard=shard(1, 1)), LINEAR, LINEAR_VIEW, DispositionReason.DIGESTING),
        (verified(0, 1, 1), LINEAR, None, DispositionReason.UNHEARD),
        (verified(0, 1, 3), LINEAR, LINEAR_VIEW, DispositionReason.COMMITTED),
        (verified(0, 1, 2), LINEAR, LINEAR_VIEW, DispositionReason.SUPERSEDED),
        (verified(0, 1, 4), LINEAR, LINEAR_VIEW, DispositionReason.WAITING),
        (verified(0, 1, 4, reported=False), LINEAR, LINEAR_VIEW, DispositionReason.UNREPORTED),
        (verified(0, 1, 4, obsolete=True), LINEAR, LINEAR_VIEW, DispositionReason.DEAD),
        (verified(0, 1, 4), LINEAR, view(LINEAR, (1, 3), aborted=(4,)), DispositionReason.DEAD),
        (
            verified(0, 1, 4),
            LINEAR,
            view(LINEAR, (1, 3), quarantined=(CheckpointId(1, 4),)),
            DispositionReason.QUARANTINED,
        ),
        (
            verified(0, 1, 3),
            LINEAR,
            view(LINEAR, (1, 3), quarantined=(CheckpointId(1, 3),)),
            DispositionReason.COMMITTED,
        ),
        (verified(0, 1, 2, persisting=True), LINEAR, LINEAR_VIEW, DispositionReason.PERSIST),
        (verified(0, 1, 2), LINEAR, view(LINEAR, (1, 3), persist=(2,)), DispositionReason.PERSIST),
        (replace(verified(0, 1, 2), sending=1), LINEAR, LINEAR_VIEW, DispositionReason.SEND),
        (verified(0, 2, 9), LINEAR, LINEAR_VIEW, DispositionReason.AHEAD),
        (verified(0, 1, 5), BRANCHED, view(BRANCHED, (1, 5)), DispositionReason.RESTORE),
        (verified(0, 1, 6), BRANCHED, view(BRANCHED, (1, 5)), DispositionReason.LEFT),
        (verified(0, 1, 6), BRANCHED, BRANCHED_VIEW, DispositionReason.ABANDONED),
        (verified(0, 1, 5), BRANCHED, BRANCHED_VIEW, DispositionReason.SUPERSEDED),
        (verified(0, 1, 2), BRANCHED, view(BRANCHED, (1, 5), persist=(2,)), DispositionReason.SUPERSEDED),
    ],
)
def test_each_slot_state_has_the_expected_disposition_reason(
    slot: Slot, job_history: History, job_view: JobView | None, reason: DispositionReason
) -> None:
    assert table(slot).reason(slot, job_history, job_view) is reason
    assert reason.words.split()[0] in table(slot).describe_slot(slot, job_history, job_view)


# ---------------------------------------------------------------- choosing


def test_the_free_slot_with_the_lowest_generation_is_chosen_first() -> None:
    found = table(Slot(0, 4), Slot(1, 2), Slot(2, 2), verified(3, 1, 1))
    assert found.choose(LINEAR, LINEAR_VIEW) is found.slots[1]
    assert found.choose(LINEAR, LINEAR_VIEW, fitting=[0, 3]) is found.slots[0]


def test_an_abandoned_step_is_overwritten_before_an_unreported_one() -> None:
    unreported, newer = verified(0, 2, 6, reported=False), verified(3, 2, 7, reported=False)
    abandoned = verified(1, 1, 9)
    job_view = view(BRANCHED, (1, 5))
    assert table(unreported, abandoned, verified(2, 1, 5), newer).choose(BRANCHED, job_view) is abandoned
    assert table(unreported, verified(2, 1, 5), newer).choose(BRANCHED, job_view) is unreported


def test_the_oldest_unreported_step_is_overwritten_first() -> None:
    slots = [verified(index, 1, step, reported=False) for index, step in enumerate((6, 4, 5))]
    assert table(*slots, verified(3, 1, 3)).choose(LINEAR, LINEAR_VIEW) is slots[1]


def test_the_newest_step_is_not_overwritten_before_it_is_reported() -> None:
    newest, committed = verified(0, 1, 5, reported=False), verified(1, 1, 3)
    assert table(newest, committed).choose(LINEAR, LINEAR_VIEW) is None
    assert table(newest, committed, Slot(2, 1, SEALED, shard=shard(1, 6))).choose(LINEAR, LINEAR_VIEW) is newest


def test_kept_retired_and_undersized_slots_are_never_chosen() -> None:
    kept = [filling(0), Slot(1, 1, SEALED, shard=shard(1, 5)), verified(2, 1, 3), verified(3, 1, 4)]
    assert table(*kept).choose(LINEAR, LINEAR_VIEW) is None
    assert table(*kept, replace(Slot(4), retired=True)).choose(LINEAR, LINEAR_VIEW) is None
    assert table(*kept, Slot(4)).choose(LINEAR, LINEAR_VIEW, fitting=[0, 1]) is None
    assert table(*kept, Slot(4)).choose(LINEAR, None) is not None


flags = st.fixed_dictionaries({name: st.booleans() for name in ("reported", "obsolete", "persisting", "retired")})
steps = st.integers(1, 6)
verified_slots = st.builds(lambda at, more: verified(0, *at, **more), st.tuples(st.integers(1, 2), steps), flags)
any_slot = st.one_of(verified_slots, st.builds(Slot, st.just(0), st.integers(0, 3)), st.just(filling(0)))


@settings(max_examples=200, deadline=None, derandomize=True)
@given(
    st.lists(any_slot, min_size=1, max_size=5),
    st.sampled_from([LINEAR, BRANCHED]),
    st.none() | st.tuples(steps, st.sets(steps, max_size=2), st.sets(steps, max_size=2)),
)
def test_the_chosen_slot_never_holds_a_committed_restored_or_persisting_step(
    drawn: list[Slot], job_history: History, view_fields: tuple[int, set[int], set[int]] | None
) -> None:
    found = table(*(replace(slot, index=index) for index, slot in enumerate(drawn)))
    last = None
    if view_fields is not None:
        step = view_fields[0] if job_history is LINEAR else min(view_fields[0], 5)
        last = view(job_history, (1, step), aborted=tuple(view_fields[1]), persist=tuple(view_fields[2]))
    chosen = found.choose(job_history, last)
    free = [slot for slot in found if slot.state is FREE and not slot.retired]
    assert (chosen in free) == bool(free)
    if chosen is None:
        unused = [
            slot
            for slot in found
            if not slot.retired and found.disposition(slot, job_history, last) is not Disposition.KEEP
        ]
        newest = {found.live_steps(slot.shard.token)[-1:] for slot in unused if slot.shard is not None}
        assert all(slot.step is not None and (slot.step,) in newest and not slot.reported for slot in unused)
        return
    assert not chosen.retired
    assert chosen.state in (FREE, VERIFIED)
    if chosen.shard is not None:
        assert last is not None
        assert not chosen.persisting
        assert not job_history.in_lineage(chosen.shard.token, chosen.shard.step) or (
            chosen.shard.checkpoint not in (last.committed, last.restored)
            and (chosen.shard.token != last.token or chosen.shard.step not in last.persist)
        )


# ---------------------------------------------------------------- a new layout


def test_slots_of_an_older_layout_are_retired_and_can_be_reactivated() -> None:
    found = table(Slot(0), Slot(1))
    assert [slot.index for slot in found.set_active([1, 2])] == [0]
    assert [slot.index for slot in found if not slot.retired] == [1, 2]
    assert found.set_active([1, 2]) == []
    found.set_active([0])
    assert not found.slots[0].retired


def test_a_recreated_slot_keeps_its_generation() -> None:
    found = table(Slot(0, 7), Slot(1, 2))
    found.remove(0)
    replayed = SlotTable(0)
    rebuild_table(replayed, table_records(found), {1: SlotHeaderInfo(FREE, 2)})
    for each in (found, replayed):
        each.set_active([0, 1])
        assert {slot.index: slot.generation for slot in each} == {0: 7, 1: 2}


# ---------------------------------------------------------------- after a restart


def rebuilt(records: list[Record], *headers: SlotHeaderInfo | None) -> tuple[Slot, list[Record]]:
    found = SlotTable(0)
    written = rebuild_table(found, records, dict(enumerate(headers)))
    return found.slots[0], written


def header(state: SlotState, generation: int, step: int = 1) -> SlotHeaderInfo:
    return SlotHeaderInfo(state, generation, shard(1, step), TRAINER)


GRANT = slot_record("grant", 0, filling(0, 3))
VERIFIED_1 = slot_record("verified", 0, replace(verified(0, 1, 1), generation=3))
FREE_3 = slot_record("free", 0, Slot(0, 3))


@pytest.mark.parametrize(
    ("records", "found", "state"),
    [
        ([GRANT], header(FILLING, 3), FILLING),
        ([GRANT], header(SEALED, 3), SEALED),
        ([GRANT], header(VERIFIED, 2), FILLING),
        ([GRANT], SlotHeaderInfo(FREE, 2), FILLING),
        ([GRANT], None, FILLING),
        ([GRANT, VERIFIED_1], header(SEALED, 3), VERIFIED),
        ([GRANT, VERIFIED_1], header(VERIFIED, 3), VERIFIED),
        ([GRANT, VERIFIED_1], header(VERIFIED, 3, step=2), FREE),
        ([GRANT, VERIFIED_1], SlotHeaderInfo(FREE, 3), FREE),
        ([GRANT, VERIFIED_1], None, FREE),
        ([GRANT, VERIFIED_1, FREE_3], header(VERIFIED, 3), FREE),
        ([FREE_3, GRANT], header(VERIFIED, 2), FILLING),
        # The journal, or its tail, is lost: the header alone counts, and its content is digested again.
        ([], header(VERIFIED, 3), SEALED),
        ([], header(FILLING, 3), FILLING),
        ([], SlotHeaderInfo(FREE, 3), FREE),
        ([], None, FREE),
        ([GRANT, VERIFIED_1], header(VERIFIED, 4), SEALED),
        ([GRANT], header(FILLING, 4), FILLING),
        # A shard that the daemon was fetching is discarded unless it was complete.
        ([slot_record("grant", 0, filling(0, 3, DAEMON))], header(FILLING, 3), FREE),
        ([slot_record("grant", 0, filling(0, 3, DAEMON))], header(SEALED, 3), SEALED),
    ],
)
def test_slot_state_is_rebuilt_from_the_journal_and_the_header(
    records: list[Record], found: SlotHeaderInfo | None, state: SlotState
) -> None:
    slot, written = rebuilt(records, found)
    assert slot.state is state
    assert slot.generation == max([record["gen"] for record in records] + [found.generation if found else 0])
    assert [record["k"] for record in written] == (["free"] if state is FREE else [])
    if state is FILLING:
        assert (slot.writer, slot.token) == (TRAINER, token(1))
    # A second restart changes nothing.
    replayed, _ = rebuilt([*records, *written], found)
    assert replayed == slot


def test_rebuilding_skips_records_of_other_ranks_and_kinds() -> None:
    others: list[Record] = [{**VERIFIED_1, "rank": 1}, {"k": "layout", "rank": 0}, {"k": "epoch"}]
    slot, _ = rebuilt([GRANT, *others], header(FILLING, 3))
    assert (slot.state, slot.step) == (FILLING, None)


def test_rebuilding_drops_a_slot_without_a_file() -> None:
    found = SlotTable(0)
    assert rebuild_table(found, [GRANT, VERIFIED_1], {}) == []
    assert list(found) == []


@pytest.mark.parametrize("wrong", [{"gen": "x"}, {"writer": [1]}, {"token": 1}, {"slot": None}])
def test_a_malformed_slot_record_is_a_format_error(wrong: Record) -> None:
    with pytest.raises(FormatError):
        rebuilt([{**GRANT, **wrong}], None)


@settings(max_examples=100, deadline=None, derandomize=True)
@given(st.lists(st.tuples(st.integers(0, 2), st.sampled_from(["grant", "verified", "free"]), steps), max_size=12))
def test_a_compacted_journal_rebuilds_the_same_table(done: list[tuple[int, str, int]]) -> None:
    records, headers = [], {index: SlotHeaderInfo(FREE, 0) for index in range(3)}
    for generation, (index, kind, step) in enumerate(done, 1):
        slot = replace(filling(index, generation), shard=shard(1, step))
        records.append(slot_record(kind, 0, slot))
        headers[index] = header(FILLING if kind == "grant" else VERIFIED, generation, step)
    found, replayed = SlotTable(0), SlotTable(0)
    rebuild_table(found, records, headers)
    rebuild_table(replayed, table_records(found), headers)
    assert replayed == found
