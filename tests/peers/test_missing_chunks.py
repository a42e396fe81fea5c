"""Test tracking of missing chunks, and transfer timeouts."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from baftd.errors import ProtocolError, VerificationFailed
from baftd.peers.missing import MAX_MISMATCHES, RUN_BYTES, MissingChunks, Run
from baftd.peers.timeouts import ProgressMonitor, TransferTimeouts

CHUNK = 4 << 20


def digest(number: int) -> bytes:
    return number.to_bytes(16, "big")


@given(
    lengths=st.lists(st.integers(1, 100) | st.integers(1, CHUNK), min_size=1, max_size=40),
    events=st.lists(st.tuples(st.integers(0, 5), st.sampled_from(["comes", "breaks", "is wrong"])), max_size=60),
)
def test_every_chunk_comes_once_whatever_breaks(lengths: list[int], events: list[tuple[int, str]]) -> None:
    missing = MissingChunks(lengths, b"".join(map(digest, range(len(lengths)))))
    there: list[int] = []
    wrong: dict[int, int] = {}

    def receive(run: Run, upto: int, how: str) -> None:
        for number in run[:upto]:
            if how == "is wrong" and wrong.get(number, 0) < MAX_MISMATCHES - 1:
                wrong[number] = wrong.get(number, 0) + 1
                assert not missing.verify_chunk(number, b"?" * 16)
            else:
                assert missing.verify_chunk(number, digest(number))
                there.append(number)
        missing.requeue(run[upto:])

    for upto, how in events:
        run = missing.take()
        if run is None:
            break
        assert sum(lengths[run.start : run.stop]) <= RUN_BYTES
        receive(run, upto if how == "breaks" else len(run), how)
        assert missing.done == sum(lengths[number] for number in there)
    while (run := missing.take()) is not None:
        receive(run, len(run), "comes")
    assert sorted(there) == list(range(len(lengths)))
    assert missing.complete


def test_a_chunk_that_is_always_wrong_is_damage() -> None:
    missing = MissingChunks([10, 20], digest(0) + digest(1))
    for _ in range(MAX_MISMATCHES - 1):
        assert not missing.verify_chunk(1, digest(0))
    with pytest.raises(
        VerificationFailed, match=r"chunk 1 of 2 \(bytes 10 to 30\) did not match its digest in 3 transfers"
    ):
        missing.verify_chunk(1, digest(0))


@pytest.mark.parametrize(("lengths", "digests"), [([1, 2], digest(1)), ([1, 0], digest(1) * 2), ([], digest(1))])
def test_digests_and_lengths_must_fit(lengths: list[int], digests: bytes) -> None:
    with pytest.raises(ProtocolError, match="bytes of digests do not match"):
        MissingChunks(lengths, digests)


def test_silence_and_slowness_are_told_apart() -> None:
    watch = ProgressMonitor(TransferTimeouts(idle=10, window=30, rate=100), 0.0)
    for now in range(1, 30):
        watch.record_progress(100, now)
        assert watch.problem(now) == ""
    watch.record_progress(100, 30)
    assert watch.problem(30) == ""
    assert watch.problem(40) == "made no progress for 10 s"
    for now in range(41, 60):
        watch.record_progress(1, now)
        assert watch.problem(now) == ""
    watch.record_progress(1, 60)
    assert "below the minimum" in watch.problem(60)


def test_what_this_side_held_back_is_not_held_against_the_other() -> None:
    watch = ProgressMonitor(TransferTimeouts(idle=10, window=30, rate=100), 0.0)
    watch.paused(100)
    assert watch.problem(109) == ""
    assert watch.problem(110) != ""
