"""Test serialization of shardings into a MindSpore rank's auxiliary state."""

from __future__ import annotations

from dataclasses import replace

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from baftd.errors import FormatError, UsageError
from baftd.formats.mindspore_cuts import Cut, cuts_of_tensors
from baftd.formats.mindspore_saved import decode_cuts, encode_cuts
from baftd.formats.mindspore_strategy import parse_strategy
from tests.support.mindspore_samples import NAMES, sample

CUT = Cut((2, 2), ((1,), ()), (8, 16), shard_size=-1, shard_step=1)


@pytest.mark.parametrize("name", NAMES)
def test_the_cuts_of_real_jobs_come_back(name: str) -> None:
    job = sample(name)
    for rank, data in job.files.items():
        cuts = cuts_of_tensors(parse_strategy(data, job.sources[rank]).tensors.values())
        saved = encode_cuts(cuts, job.stages)
        assert decode_cuts(saved) == (cuts, job.stages)
        assert list(decode_cuts(saved)[0]) == list(cuts)


def test_equal_cuts_are_written_once() -> None:
    one = len(encode_cuts({"w0000": CUT}, 1))
    thousand = len(encode_cuts({f"w{number:04}": CUT for number in range(1000)}, 1))
    assert thousand < one + 1000 * 8


@settings(max_examples=100, deadline=None)
@given(st.data())
def test_damage_is_an_error_or_another_valid_strategy(data: st.DataObject) -> None:
    saved = bytearray(encode_cuts({"a": CUT, "b": replace(CUT, shape=None), "c": Cut((1,), (), ())}, 2))
    cut_off = saved[: data.draw(st.integers(0, len(saved) - 1))]
    with pytest.raises(FormatError):
        decode_cuts(bytes(cut_off))
    saved[data.draw(st.integers(0, len(saved) - 1))] ^= data.draw(st.integers(1, 255))
    try:
        cuts, stages = decode_cuts(bytes(saved))
    except FormatError:
        return
    assert decode_cuts(encode_cuts(cuts, stages)) == (cuts, stages)


@pytest.mark.parametrize(
    ("value", "says"),
    [
        ((2, 1, [], {}), "has version 2; this baftd reads 1"),
        ((1, 0, [], {}), "cannot be read"),
        ((1, 1, [], {"w": 0}), "parameter 'w' refers to sharding 0, but there are only 0"),
        ((1, 1, [[[2], [[3]], None, [], 0, 0, None]], {"w": 0}), "no dimension 3 in dev_matrix"),
        ((1, 1, [[[2], [[0]], [4, 4], [], 0, 0, None]], {"w": 0}), "does not match tensor_shape"),
    ],
)
def test_what_no_job_has_is_refused(value: object, says: str) -> None:
    with pytest.raises(FormatError, match=says):
        decode_cuts(msgspec.msgpack.encode(value))


def test_a_job_has_a_stage_at_least() -> None:
    with pytest.raises(UsageError, match="0 pipeline stages"):
        encode_cuts({}, 0)
