"""Which ranks are named for a hang, and when that makes their nodes suspects."""

from __future__ import annotations

import sys
import threading
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from baft_client.process import _stack, run_reporter
from baftd.supervision.model.incident import Failure, RankEvidence
from baftd.supervision.rank_file import DIRECTORY_VARIABLE, RankDirectory, RankIdentity
from baftd.supervision.rank_state import WAIT_FRAME, Phase
from baftd.supervision.stalls import Stall, find_stall
from scripts.harness.daemon import wait_until

WAITS = {"stack": (WAIT_FRAME, "main (train.py:5)")}
LOADS = {"stack": ("load (train.py:2)",)}
NATIVE = {"stack": ("main (train.py:4)",)}
"""A wait that the stack does not show."""
MOVING, SILENT = {"is_still": False}, {"state": "silent"}
IDLE, PENDING = {"queue": "empty"}, {"queue": "pending"}
ON_CPU = {"stack": (WAIT_FRAME, "barrier (distributed_c10d.py:9)")}


def counts(before: int | None = 5, **now: int) -> dict[str, Any]:
    return {"collectives": now, "collectives_at_boundary": {} if before is None else dict.fromkeys(now, before)}


def line(number: int) -> dict[str, Any]:
    return {"lines": (90, number), "lines_at_boundary": (90, 20, 300)}


def find(ranks: list[dict[str, Any]], missing: int = 0) -> Stall | None:
    evidence = [RankEvidence(**{"rank": n, "step": 7, "is_still": True} | one) for n, one in enumerate(ranks)]
    return find_stall(evidence, len(ranks) + missing)


CERTAIN = {
    "stopped": ([WAITS, {"state": "stopped"}], [1], "stopped by a signal"),
    "alone": ([LOADS], [0], "it shows no progress"),
    "counts": ([LOADS | counts(dp=5), NATIVE | counts(dp=6)], [0], "did not enter"),
    "first step": ([LOADS | counts(None, dp=0), WAITS | counts(None, dp=1)], [0], "did not enter"),
    "two groups": ([NATIVE | counts(dp=6), NATIVE | counts(dp=5, tp=6), LOADS | counts(tp=5)], [2], "did not enter"),
    "hosts run ahead": (
        [LOADS | counts(dp=5), NATIVE | counts(dp=7), NATIVE | counts(9, dp=11) | {"step": 8}], [0], "did not enter"
    ),
    "next stage waits": (
        [LOADS | counts(a=5), WAITS | counts(a=6), WAITS | counts(b=5), WAITS | counts(b=6)], [0], "did not enter"
    ),
    "whole node": ([LOADS | counts(dp=5)] * 8 + [WAITS | counts(dp=6)] * 16376, [*range(8)], "did not enter"),
    "kernel": ([WAITS, {"state": "blocked"}], [1], "blocked in the kernel"),
    "polls": ([WAITS | line(15), LOADS | MOVING | line(12)], [1], "other ranks wait"),
    "own collective": ([{"stack": ("receive (a.py:1)", "all_reduce (a.py:2)")}, LOADS], [1], "other ranks wait"),
    "wait in the boundary": ([WAITS | line(20), LOADS | line(12)], [1], "other ranks wait"),
    "stall in the boundary": ([WAITS | line(12), LOADS | line(20)], [1], "other ranks wait"),
    "earlier line": ([NATIVE | line(15), LOADS | line(12)], [1], "has come less far"),
    "line after the boundary": ([NATIVE | line(15), LOADS | line(22)], [1], "has come less far"),
    "idle device": ([LOADS | IDLE | counts(dp=5), WAITS | PENDING | counts(dp=6)], [0], "did not enter"),
    "polls on a device": ([WAITS, LOADS | MOVING | {"may_launch": True}], [1], "other ranks wait"),
    "earlier step": ([LOADS | {"step": 6}, NATIVE], [0], "still at step 6"),
}  # fmt: skip
PROBABLE = {
    "all stopped": ([{"state": "stopped"}] * 2, [0, 1], "stopped by a signal"),
    "left": ([WAITS, {"state": "left"}], [1], "exited or left"),
    "waits in the kernel": ([WAITS, WAITS | {"state": "blocked"}], [1], "blocked in the kernel"),
    "silent": ([WAITS, SILENT], [1], "no Python thread"),
    "waiters hold the GIL": ([SILENT, LOADS], [1], "it runs Python code"),
    "logs the loss": ([WAITS | counts(dp=5), NATIVE | counts(dp=9)], [0], "did not enter"),
    "waits at an earlier step": ([WAITS | {"step": 6}, WAITS], [0], "still at step 6"),
    "is past the waiter": ([WAITS | line(12), NATIVE | line(15)], [1], "other ranks wait"),
    "may wait for a silent rank": ([NATIVE | counts(dp=5), WAITS | counts(dp=6), SILENT], [0], "did not enter"),
    "others move": ([LOADS | counts(dp=5), NATIVE | MOVING | counts(dp=6)], [0], "did not enter"),
    "next stage may wait": (
        [LOADS | counts(a=5), WAITS | counts(a=6), NATIVE | counts(b=5), WAITS | counts(b=6)], [0, 2], "did not enter"
    ),
    "may launch": ([NATIVE | {"may_launch": True} | counts(dp=5), WAITS | counts(dp=6)], [0], "did not enter"),
    "own collective pending": ([LOADS | PENDING | counts(dp=5), WAITS | PENDING | counts(dp=6)], [0], "did not enter"),
    "only its device is idle": ([NATIVE | PENDING, WAITS | IDLE], [1], "its device has no collective"),
    "odd one": ([NATIVE, LOADS, NATIVE], [1], "all other ranks are at one line"),
}  # fmt: skip
UNKNOWN = {
    "no ranks": [],
    "all wait": [WAITS, WAITS],
    "all load": [LOADS, LOADS],
    "all silent": [SILENT, SILENT],
    "all move": [LOADS | MOVING | counts(dp=5), WAITS | MOVING | counts(dp=6)],
    "Gloo pipeline": [NATIVE | counts(pp=5), NATIVE | counts(9, pp=9)],
    "collective on the CPU": [ON_CPU | IDLE, WAITS | PENDING],
    "collectives in graphs": [WAITS | IDLE, WAITS | IDLE, WAITS | PENDING],
    "all devices compute": [WAITS | {"queue": "not_started"}] * 2,
    "stages complete different numbers": [WAITS | PENDING | counts(pp=5) | {"completed": n} for n in (9, 9, 4, 6)],
    "no lines": [NATIVE, LOADS],
    "paused": [LOADS | {"state": "paused"} | counts(dp=5), NATIVE | counts(dp=6)],
    "aborted waiter": [{"state": "left", "failure": Failure(at=0, summary="died")}, WAITS],
}


@pytest.mark.parametrize("case", CERTAIN | PROBABLE)
def test_the_strongest_evidence_names_the_ranks(case: str) -> None:
    ranks, stalled, why = (CERTAIN | PROBABLE)[case]
    stall = find(ranks)
    assert stall is not None
    assert (stall.ranks, stall.why[: len(why)], stall.is_certain) == (stalled, why, case in CERTAIN)


@pytest.mark.parametrize("case", UNKNOWN)
def test_no_rank_is_named_without_evidence(case: str) -> None:
    assert find(UNKNOWN[case]) is None


def test_any_rank_may_be_waiting_for_a_missing_one() -> None:
    assert find([WAITS], missing=1) == Stall([1], "exited, or on a node whose daemon does not answer", False)
    assert [case for case, (ranks, *_) in CERTAIN.items() if find(ranks, missing=1).is_certain] == ["stopped"]


@pytest.mark.parametrize(
    ("module", "function", "statement", "on_cpu", "on_device"),
    [
        ("__main__", "main", "time.sleep(9)", False, False),
        ("__main__", "main", "log(loss.item())", True, True),
        ("__main__", "main", "log(float(loss))", False, True),
        ("megatron.core.pipeline_parallel.schedules", "custom_backward", "engine.run_backward(x)", True, True),
        ("model", "forward", "x @ w", False, True),
        ("torch.distributed.distributed_c10d", "recv", "work.wait()", True, True),
        ("torch.utils.data.dataloader", "fetch", "queue.get()", False, False),
        ("mindspore.common.api", "run", "execute()", True, True),
        ("mindspore.dataset.engine.iterators", "fetch", "get()", False, False),
        ("baft_client.session", "resume", "ask()", True, True),
        ("baft_torch._data.batches", "fetch", "next(data)", False, False),
    ],
)
def test_a_stack_shows_a_possible_wait(
    module: str, function: str, statement: str, on_cpu: bool, on_device: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    code = compile(f"{statement}\nother.item()", "missing.py", "exec").replace(co_name=function)
    monkeypatch.delitem(sys.modules, "torch_npu", raising=False)
    for has_device, waits in [(False, on_cpu), (True, on_device)]:
        monkeypatch.setitem(sys.modules, "torch.cuda", SimpleNamespace(_initialized=has_device))
        assert _stack.describe([(code, module, 1)]) == [WAIT_FRAME] * waits + [f"{function} (missing.py:1)"]


def test_a_trainer_reports_its_lines_and_rarely_counts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def train() -> None:
        reporter.resumed(0, 1)
        for step in range(1, 129):
            reporter.stepped(step)
        stalled.set(), done.wait(30)

    monkeypatch.setenv(DIRECTORY_VARIABLE, str(tmp_path / "run"))
    monkeypatch.setattr(run_reporter, "exit_after_handlers", lambda: None)
    readings, stalled, done = iter(range(999)), threading.Event(), threading.Event()
    with closing(RankDirectory(tmp_path / "run", probes=True)):
        reporter = run_reporter.RunReporter(RankIdentity("gpt", "a", 0, 2, 1, 0))
        reporter.collective_counts = lambda: {"0": next(readings)}
        (thread := threading.Thread(target=train)).start()
        try:
            assert stalled.wait(30)
            with closing(run_reporter.RankFile(next(tmp_path.glob("run/*.rank")))) as file:
                file.request_probe()
                wait_until(lambda: any(tmp_path.glob("run/*.probe")), "an answer")
                probe = file.read_probe()
        finally:
            done.set()
            thread.join(30)
            reporter.close(Phase.FINISHED)
    first = train.__code__.co_firstlineno
    assert (first + 3, first + 4) in zip(probe.lines_at_boundary, probe.lines, strict=False)
    assert (probe.collectives_at_boundary, probe.collectives) == ({"0": 4}, {"0": 5})
