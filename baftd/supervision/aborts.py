"""Find what a rank has printed as native code aborted it. This module has no I/O.

A runtime that aborts prints a *report*: a line that only a dying process prints, and the lines that continue it. Other
output counts only if it names a hardware error just before the death, because the script may have handled that error.
"""

from __future__ import annotations

import enum
import re
from collections.abc import Sequence
from typing import NamedTuple

from baftd.supervision.rank_errors import recognize
from baftd.supervision.rank_state import MAX_TRACEBACK, RankAbort

__all__ = ["MAX_REPORT_AGE", "Line", "Writers", "find_abort"]

MAX_REPORT_AGE = 120.0
"""Seconds by which a report may precede the death. Writing a core file takes long."""
MAX_LAST_WORDS_AGE = 0.5
"""The same for a hardware error outside a report."""
MAX_REPORT_LINES = 20
MAX_REPORT_SECONDS = 1.0

_PREAMBLES = (
    r".*watchdog thread terminated with exception: ",  # PyTorch's NCCL and HCCL process groups
    r".*Aborting process on rank \d+ due to ",  # PyTorch's nccl2
    r".*CUDA error during (start|end) event query: ",  # nccl2 aborts seconds later, without repeating the cause
    r"\bwhat\(\):  ",  # C++
    r"\[?\bF\d{3,8} [\d:.]+ +(\d+ )?\S+:\d+\] ",  # LOG(FATAL) of XLA and PyTorch
)
_FIRST_WORDS = (
    r"terminate called ",  # C++
    r"HW Exception by GPU|Memory access fault by GPU|aborting with error : HSA_",  # ROCm
    r"Terminating process because the JAX",
    r"Assertion `.*' failed",  # C
)
_REPORT = re.compile(f"(?:{'|'.join(_PREAMBLES)})|(?={'|'.join(_FIRST_WORDS)})")
"""Matches up to the message in a report's first line."""
_RANK_LABEL = re.compile(r"\[rank(\d+)\]:")
_QUOTATION = re.compile(r'baftd: |^\s*\{"')
"""The lines of `baftd run` and the JSON of its hook, which repeat the errors of other nodes."""
_HANDLED = re.compile(r"warn|retr[yi]|ignor|recover|handled|caught|skip|\binfo\b", re.IGNORECASE)
_GRAVITY = ("hardware", "own", "peer", "")


class Line(NamedTuple):
    """A line of output, and the `time.monotonic()` at which it was printed."""

    at: float
    text: str


class Writers(enum.Enum):
    """Whose lines an output may hold."""

    RANK = enum.auto()
    NODE = enum.auto()
    ANY_NODE = enum.auto()


class _Report(NamedTuple):
    at: float
    message: str
    source: str
    rank: int | None
    """The rank with which PyTorch has labeled it."""


def find_abort(lines: Sequence[Line], rank: int, writers: Writers, last_alive: float) -> RankAbort | None:
    """Return why a dead rank has aborted, if the output since its last step shows that."""
    lines = [line for line in lines if line.at >= last_alive - MAX_REPORT_AGE and not _QUOTATION.search(line.text)]
    if writers is Writers.ANY_NODE:
        lines = [line for line in lines if _labeled_rank(line) == rank]
    reports = _find_reports(lines) or _find_last_words(lines, last_alive)
    if writers is Writers.NODE:
        reports = _attribute(reports, rank)
    if not reports:
        return None

    # Among unknown texts, the last is the best: an exception's message follows its type.
    gravest = min(reversed(reports), key=lambda report: _GRAVITY.index(report.source))
    began = reports[0].at
    text = "".join(f"{line.text}\n" for line in lines if line.at >= began)
    return RankAbort(began, gravest.message, gravest.source, text[:MAX_TRACEBACK])


def _labeled_rank(line: Line) -> int | None:
    label = _RANK_LABEL.search(line.text)
    return int(label[1]) if label else None


def _find_reports(lines: Sequence[Line]) -> list[_Report]:
    starts = {index: start for index, line in enumerate(lines) if (start := _REPORT.search(line.text))}
    reports = []
    for index, start in starts.items():
        first = lines[index]
        texts = [first.text[start.end() :]]
        for later in range(index + 1, min(index + MAX_REPORT_LINES, len(lines))):
            if later in starts or lines[later].at > first.at + MAX_REPORT_SECONDS:
                break
            if _labeled_rank(lines[later]) in (None, _labeled_rank(first)):
                texts.append(lines[later].text)
        source = recognize("\n".join(texts))
        message = next((text for text in texts if recognize(text) == source), texts[0])
        reports.append(_Report(first.at, message.strip(), source, _labeled_rank(first)))
    return reports


def _find_last_words(lines: Sequence[Line], last_alive: float) -> list[_Report]:
    """Return the hardware errors of a library that prints one line and exits."""
    recent = (line for line in lines if line.at >= last_alive - MAX_LAST_WORDS_AGE and not _HANDLED.search(line.text))
    errors = (line for line in recent if recognize(line.text) == "hardware")
    return [_Report(line.at, line.text.strip(), "hardware", _labeled_rank(line)) for line in errors]


def _attribute(reports: list[_Report], rank: int) -> list[_Report]:
    """Return those of a node's reports that may be this rank's.

    Giving a report to the wrong local rank changes nothing for the node, unless it excuses a death that had another
    cause. A report that blames a peer therefore needs this rank's label.
    """
    labeled_messages = {report.message for report in reports if report.rank is not None}
    has_known_text = any(report.source for report in reports)

    def may_be_own(report: _Report) -> bool:
        if report.rank is not None:
            return report.rank == rank
        if report.message in labeled_messages:  # C++ repeats what the watchdog has logged
            return False
        if not report.source:  # it may be the "terminate called" of another report
            return not (labeled_messages or has_known_text)
        return report.source != "peer"

    return list(filter(may_be_own, reports))
