"""Test parsing of `step_trace_time.csv` from the profiler, from spreadsheets, and when corrupt."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from baftd.errors import FormatError
from baftd.formats.step_trace import TracedStep, idle_share, parse_step_trace

HEADER = (
    "Step,Computing,Communication(Not Overlapped),Overlapped,Communication,Free,Stage,Bubble,"
    "Communication(Not Overlapped and Exclude Receive),Preparing"
)
ROWS = (
    "5,600000.500,300000.250,50000.000,350000.250,99999.250,750000.000,250000.000,50000.250,120.500",
    "6,600000.000,350000.000,50000.000,400000.000,50000.000,700000.000,400000.000,-50000.000,110.000",
    "7,600000.000,100000.000,50000.000,150000.000,300000.000,900000.000,100000.000,0.000,90.000",
)
TEXT = "\r\n".join((HEADER, *ROWS, ""))


def test_a_file_of_the_profiler() -> None:
    steps = parse_step_trace(TEXT.encode(), "f")
    assert steps[0] == pytest.approx(TracedStep(0.6000005, 0.30000025, 0.09999925, 0.25))
    # The second step has sends and receives that run beside computation: these are no idle time.
    assert [step.idle for step in steps] == [pytest.approx(share) for share in (0.25, 0.35, 0.1)]
    assert idle_share(steps) == pytest.approx(0.25)
    assert idle_share(()) == 0.0


def test_a_job_without_sends_and_receives_and_a_step_without_time() -> None:
    steps = parse_step_trace(f"{HEADER}\n0,10,5,0,5,1,0,0,5,0\n1,0,0,0,0,0,0,0,0,0\n".encode(), "f")
    assert [step.idle for step in steps] == [0.0, 0.0]


SEMICOLONS = TEXT.replace(",", ";").replace(".", ",")


@pytest.mark.parametrize(
    "data",
    [
        TEXT.encode("utf-8-sig"),
        TEXT.encode("utf-16"),
        TEXT.replace(",", "\t").encode("utf-16"),
        SEMICOLONS.encode(),
        SEMICOLONS.encode("utf-8-sig"),
        TEXT.replace(",", "\t").encode(),
        TEXT.replace("\r\n", "\n").encode(),
        TEXT.replace("\r\n", "\n\n").encode(),
        TEXT.replace(",", " , ").encode(),
        "\n".join(f"3,{line}" if line[0].isdigit() else f"Device_id,{line}" for line in (HEADER, *ROWS)).encode(),
        "\n".join(",".join(f'"{cell}"' for cell in line.split(",")) for line in (HEADER, *ROWS)).encode(),
    ],
    ids=["mark", "utf-16", "utf-16 tabs", "semicolons", "semicolons mark", "tabs", "lines", "empty lines", "spaces",
         "device", "quotes"],
)  # fmt: skip
def test_as_people_save_it(data: bytes) -> None:
    assert parse_step_trace(data, "f") == parse_step_trace(TEXT.encode(), "f")


@pytest.mark.parametrize(
    ("data", "said"),
    [
        (b"", "f: it has no column 'Computing', 'Communication(Not Overlapped)', 'Free', 'Bubble'"),
        (HEADER.encode(), "f: it has no steps"),
        (f"{HEADER}\n\n , \n".encode(), "f: it has no steps"),
        (TEXT.replace("Bubble", "Blase").encode(), "f: it has no column 'Bubble'"),
        (TEXT.replace("400000.000,-", "much,-").encode(), "f, line 3: Bubble is 'much', not a number of microseconds"),
        (TEXT.replace("400000.000,-", ",-").encode(), "f, line 3: Bubble is ''"),
        (TEXT.replace("6,600000.000", "6,-1").encode(), "f, line 3: Computing is '-1'"),
        (TEXT.replace("6,600000.000", "6,nan").encode(), "f, line 3: Computing is 'nan'"),
        (TEXT.replace("6,600000.000", "6,inf").encode(), "f, line 3: Computing is 'inf'"),
        (TEXT.encode()[:-130], "f, line 3: Bubble is ''"),
        (TEXT.encode("utf-16")[:-1], "f:5: the file is not UTF-16LE text"),
        (b"\xff" + TEXT.encode(), "f:1: the file is not UTF-8 text"),
        (f'{HEADER}\n"5'.encode(), "f: it is not valid CSV"),
        (b"{}", "f: it has no column"),
    ],
)
def test_a_damaged_one_says_where(data: bytes, said: str) -> None:
    with pytest.raises(FormatError) as caught:
        parse_step_trace(data, "f")
    assert str(caught.value).startswith(said)


@given(st.data())
def test_whatever_is_changed_gives_steps_or_a_format_error(data: st.DataObject) -> None:
    changed = bytearray(TEXT.encode())
    for _ in range(data.draw(st.integers(1, 4))):
        changed[data.draw(st.integers(0, len(changed) - 1))] = data.draw(st.integers(0, 255))
    try:
        steps = parse_step_trace(bytes(changed), "f")
    except FormatError:
        return
    assert all(0 <= step.idle <= 1 for step in steps)
