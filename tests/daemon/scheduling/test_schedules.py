"""Schedules put together from what ranks have said: whatever that is."""

from __future__ import annotations

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from baftd.daemon.scheduling.schedules import build_schedules, schedule_from_record, schedule_to_record
from baftd.errors import FormatError
from baftd.scheduling.events import pack_order
from baftd.scheduling.schedules import build
from baftd.wire.messages import ScheduleInfo


def schedule_infos(name: str, ranks: int, micro: int, chunks: int = 1) -> dict[int, ScheduleInfo]:
    """What each rank of a pipeline says."""
    schedule = build(name, ranks, micro, chunks)
    return {
        rank: ScheduleInfo(
            name=name, ranks=ranks, place=rank, stages=schedule.stages, own=list(schedule.own(rank)), micro=micro,
            order=pack_order((op.kind, op.stage, op.micro) for op in schedule.order[rank]),
        )
        for rank in range(ranks)
    }  # fmt: skip


@pytest.mark.parametrize(
    ("name", "chunks"), [("Schedule1F1B", 1), ("ScheduleGPipe", 1), ("ScheduleInterleaved1F1B", 2)]
)
def test_all_ranks_orders_make_the_schedule_of_that_name(name: str, chunks: int) -> None:
    told = schedule_infos(name, 3, 6, chunks)
    found = build_schedules(told)
    expected = build(name, 3, 6, chunks)
    for rank in range(3):
        schedule, problem = found[rank]
        assert problem == ""
        assert schedule is not None
        assert (schedule.order, schedule.stage_rank, schedule.sends) == (
            expected.order, expected.stage_rank, expected.sends,
        )  # fmt: skip
    assert build_schedules({1: told[1]})[1][0] == expected  # of one rank's word: by its name


def test_copies_of_a_pipeline_share_a_schedule_and_an_unknown_name_will_do_with_all_orders() -> None:
    told = schedule_infos("Schedule1F1B", 2, 4)
    copies = {**told, **{rank + 2: one for rank, one in told.items()}}
    found = build_schedules(copies)
    assert found[0][0] == found[3][0]
    strange = {rank: msgspec.structs.replace(one, name="MySchedule") for rank, one in told.items()}
    schedule, _ = build_schedules(strange)[0]
    assert schedule is not None
    assert schedule.order == build("Schedule1F1B", 2, 4).order
    schedule, problem = build_schedules({0: strange[0]})[0]
    assert schedule is None
    assert "MySchedule" in problem


@given(
    st.lists(
        st.builds(
            ScheduleInfo,
            name=st.sampled_from(["Schedule1F1B", "GPipe", "SeqPipe", "SeqVPP", "", "x"]),
            ranks=st.integers(0, 4) | st.just(1 << 40),
            place=st.integers(0, 5),
            stages=st.integers(0, 8) | st.just(1 << 40),
            own=st.lists(st.integers(0, 9), max_size=4),
            micro=st.integers(0, 8) | st.just(1 << 40),
            pieces=st.integers(0, 3) | st.just(1 << 40),
            idle=st.floats(0, 1) | st.just(float("nan")),
            order=st.binary(max_size=64) | st.just(pack_order([(1, 0, 0), (2, 0, 0)])),
        ),
        max_size=4,
    )
)
def test_nothing_that_ranks_say_raises(told: list[ScheduleInfo]) -> None:
    found = build_schedules(dict(enumerate(told)))
    for schedule, problem in found.values():
        assert (schedule is None) == bool(problem)


def test_pieces_of_sequences_make_another_schedule() -> None:
    one = ScheduleInfo(name="SeqPipe", ranks=2, place=1, stages=2, own=[1], micro=4, pieces=3)
    other = msgspec.structs.replace(one, pieces=1)
    found = build_schedules({0: one, 1: other})
    assert [found[rank][0] for rank in (0, 1)] == [build("SeqPipe", 2, 4, 1, 3), build("SeqPipe", 2, 4)]


def test_what_the_journal_keeps_comes_back() -> None:
    one = msgspec.structs.replace(schedule_infos("Schedule1F1B", 2, 4)[1], pieces=2, idle=0.25)
    assert schedule_from_record(schedule_to_record(one)) == one
    older = {key: value for key, value in (schedule_to_record(one) or {}).items() if key not in ("pieces", "idle")}
    assert schedule_from_record(older) == msgspec.structs.replace(one, pieces=1, idle=0.0)
    assert schedule_from_record(schedule_to_record(None)) is None
    assert schedule_from_record({**(schedule_to_record(one) or {}), "more": 1}) == one
    for damaged in ({"name": "x"}, [], "x", {**(schedule_to_record(one) or {}), "own": 3}):
        with pytest.raises(FormatError):
            schedule_from_record(damaged)
    long = msgspec.structs.replace(one, order=bytes(1 << 19))
    assert schedule_from_record(schedule_to_record(long)) == msgspec.structs.replace(one, order=b"")
