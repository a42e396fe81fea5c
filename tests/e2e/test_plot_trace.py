"""Check scripts/examples/plot_trace.py against a trace from the real exporter."""

from __future__ import annotations

import json
import runpy
import sys
from pathlib import Path
from xml.etree import ElementTree

import pytest

from baftd.scheduling.events import Event, EventKind
from baftd.telemetry.chrome_trace import NodeTrace, Period, chrome_trace
from scripts.harness.daemon import ROOT

MS = 10**6
JOB = "<gpt> & co"


def make_trace() -> str:
    """Return steps 1 to 3 of two stages, 100 ms each. Step 3 has no snapshot."""
    spans = [(EventKind.FORWARD, 0, 20), (EventKind.WAIT_RECV, 20, 60), (EventKind.BACKWARD, 60, 100)]
    periods = []
    for rank in range(2):
        for step in (1, 2, 3):
            start, copied = step * 100 * MS, step < 3
            events = [
                Event(kind, rank, 0, start + begin * MS, start + end * MS, 0)
                for kind, begin, end in spans + [(EventKind.COPY_INSIDE, 30, 40)] * copied
            ]
            periods.append(Period(rank, step, start, 100 * MS, events, copied))
    return json.dumps(chrome_trace(JOB, [NodeTrace("node-a", periods, [])]))


def plot(trace: str, directory: Path, monkeypatch: pytest.MonkeyPatch, *options: str) -> ElementTree.Element:
    source, output = directory / "trace.json", directory / "plot.svg"
    source.write_text(trace)
    monkeypatch.setattr(sys, "argv", ["plot_trace.py", str(source), "-o", str(output), *options])
    runpy.run_path(str(ROOT / "scripts/examples/plot_trace.py"), run_name="__main__")
    return ElementTree.parse(output).getroot()


def test_copies_are_drawn_inside_bubbles(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    svg = plot(make_trace(), tmp_path, monkeypatch)
    labels = {element.text for element in svg.findall("{*}text")}
    assert labels >= {f"Job {JOB}, steps 1 to 2", "stage 0", "stage 1", "F0", "B0", "time (ms)", "200"}
    assert labels >= {"forward", "backward", "bubble", "snapshot copy in a bubble"}
    assert "other snapshot copy" not in labels

    def spans(fill: str) -> list[tuple[float, float]]:
        *bars, _legend = (rect.attrib for rect in svg.findall("{*}rect") if rect.get("fill") == fill)
        return [(float(bar["x"]), float(bar["x"]) + float(bar["width"])) for bar in bars]

    bubbles, copies = spans("#e2e2e2"), spans("#f28e0c")
    assert len(copies) == 4
    assert all(left < begin < end < right for (left, right), (begin, end) in zip(bubbles, copies, strict=True))


def make_graph_trace() -> str:
    """Return two steps of a compiled graph. Half of its first copy is in a wait, and none of its second."""
    spans = [
        (EventKind.WAIT_RECV, 20, 60, 0),
        (EventKind.COPY_INSIDE, 50, 70, 600),
        (EventKind.COPY_FENCE, 80, 90, 400),
    ]
    periods = []
    for step in (1, 2):
        start = step * 100 * MS
        events = [Event(kind, -1, -1, start + begin * MS, start + end * MS, size) for kind, begin, end, size in spans]
        periods.append(Period(0, step, start, 100 * MS, events, True))
    return json.dumps(chrome_trace(JOB, [NodeTrace("node-a", periods, [])]))


def test_a_graph_is_drawn_behind_its_bubbles(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    svg = plot(make_graph_trace(), tmp_path, monkeypatch)
    assert [rect.get("fill") for rect in svg.findall("{*}rect")][1:5] == ["#9ecae9"] * 2 + ["#e2e2e2"] * 2
    assert "rest of the step" in {element.text for element in svg.findall("{*}text")}


def test_only_bytes_copied_during_a_wait_count_as_in_a_bubble() -> None:
    copied_bytes = runpy.run_path(str(ROOT / "scripts/examples/plot_trace.py"))["copied_bytes"]
    assert copied_bytes(json.loads(make_graph_trace())) == (600, 2000)


@pytest.mark.parametrize(
    ("trace", "message"),
    [
        ("not json", "is not a trace"),
        ("[]", "is not a trace"),
        ('{"traceEvents": []}', "has no steps"),
        (make_trace(), "from step 3 on every rank, but the trace has steps 1 to 3"),
    ],
    ids=["text", "list", "empty", "missing-step"],
)
def test_unusable_input_is_reported(trace: str, message: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(SystemExit, match=message):
        plot(trace, tmp_path, monkeypatch, "--first", "3")
    assert not (tmp_path / "plot.svg").exists()
