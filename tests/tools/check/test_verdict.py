"""The comparison and the verdict, on constructed runs."""

from __future__ import annotations

from collections.abc import Callable, Iterable

import numpy as np
import pytest

from baft_client.process.check_probe import flatten
from baftd.errors import BaftError
from baftd.telemetry.trainer_events import WARNINGS
from baftd.tools.check.compare import Difference, Value
from baftd.tools.check.launcher import Run
from baftd.tools.check.procedure import _explain
from baftd.tools.check.protocol import (
    Attached,
    Committed,
    Finished,
    LiveObject,
    Logged,
    Observed,
    Resumed,
    Sought,
    State,
)
from baftd.tools.check.trace import Trace
from baftd.tools.check.verdict import Verdict, judge, needs_control_run
from baftd.tools.check.warnings import RESUME_WARNINGS

Change = Callable[[int, int], dict[str, str]]
"""Returns the items that deviate at a step and rank. Names in upper case are tensors."""

ALL, BEFORE, AFTER = range(1, 7), range(1, 4), range(4, 7)


def same(step: int, rank: int) -> dict[str, str]:
    return {}


def since(first: int, **items: str) -> Change:
    return lambda step, rank: {name: f"{text}{step}" for name, text in items.items() if step >= first}


def trace(steps: Iterable[int], change: Change = same, *, resumed: int = 0, job: str = "j", last: int = 6) -> Trace:
    result = Trace()
    for rank in range(2):
        result.add(Attached(job, rank, 2, 100 + rank))
        result.add(Resumed(job, rank, resumed))
        for step in steps:
            items = {"W": f"w{step}", "rng": f"r{step}", "lr": "0.1", **change(step, rank)}
            tensors = {name: text for name, text in items.items() if name.isupper()}
            result.add(State(job, rank, step, tensors, {name: items[name] for name in items if name not in tensors}))
            result.add(Committed(job, rank, step, step == last))
    return result


def verdict(restarted: Change = same, killed: Change = same, control: Change | None = None) -> Verdict:
    controls = [] if control is None else [trace(ALL, control)]
    return judge(trace(ALL), trace(BEFORE, killed), [trace(AFTER, restarted, resumed=3)], controls)


def kinds(found: Verdict) -> list[str]:
    return [cause.kind for cause in found.causes]


def test_equal_runs_are_exact() -> None:
    found = verdict()
    assert (found.result, found.compared_steps, found.compared_tensors) == ("exact", [4, 5, 6], 2)
    assert not needs_control_run(found)


def test_the_rank_whose_values_differ_is_reported() -> None:
    found = verdict(lambda step, rank: {"W": "x", **({"lr": "0.2"} if rank else {})})
    assert found.difference == Difference(4, 1, [0, 1], ["W"], [Value("lr", "0.1", "0.2")])
    assert not needs_control_run(found)


@pytest.mark.parametrize(
    ("name", "kind"),
    [
        ("batches.epoch_rng.torch", "data_position"),
        ("loader.position._num_yielded", "data_position"),
        ("rng.generators.noise", "rng"),
        ("optimizers[0].groups[0].lr", "schedule"),
        ("extra.sch.last_epoch", "schedule"),
        ("extra.metadata.already", "outside_checkpoint"),
        ("callbacks.Saver{'every_n_epochs': 1}.best", "outside_checkpoint"),
    ],
)
def test_values_name_the_cause(name: str, kind: str) -> None:
    assert kinds(verdict(since(4, W="x", **{name: "x"}))) == [kind]


def test_a_value_that_differs_before_the_tensors_is_the_cause() -> None:
    found = verdict(lambda step, rank: {"best": "x"} | since(6, W="x", rng="x")(step, rank))
    assert found.difference is not None
    assert found.tensor_difference is not None
    assert (found.difference.step, found.tensor_difference.step, kinds(found)) == (4, 6, ["saved_value"])


def test_nondeterministic_tensors_leave_the_rest_to_compare() -> None:
    found = verdict(since(4, W="x"), since(2, W="y"))
    assert (found.result, found.not_compared_tensors, found.compared_values) == ("nondeterministic", ["W"], 4)
    assert found.nondeterminism == Difference(2, 0, [0, 1], ["W"], [])
    found = verdict(since(4, W="x", rng="x"), since(2, W="y"))
    assert (found.result, kinds(found)) == ("mismatch", ["rng"])
    assert needs_control_run(found)


def test_a_control_run_reveals_late_nondeterminism_but_excuses_nothing_earlier() -> None:
    assert needs_control_run(verdict(since(5, W="x")))
    assert verdict(since(5, W="x"), control=same).result == "mismatch"
    assert verdict(since(5, W="x"), control=since(5, W="y")).result == "nondeterministic"
    assert verdict(since(5, W="x"), control=since(6, W="y")).result == "mismatch"


def test_a_constant_that_differs_between_runs_is_compared_with_its_saved_value() -> None:
    def unseeded(step: int, rank: int) -> dict[str, str]:
        return {"lr": "0.5"}

    found = verdict(unseeded, unseeded)
    assert (found.result, found.not_compared_values) == ("exact", [])
    found = verdict(lambda step, rank: {"lr": "0.7"}, unseeded)  # a value of the process, like its PID
    assert (found.result, found.not_compared_values) == ("exact", ["lr"])
    runs = [trace(steps, lambda *_, text=text: {"F": text}, resumed=3) for steps, text in ((ALL, "a"), (BEFORE, "b"))]
    assert judge(*runs, [trace(AFTER, lambda *_: {"F": "c"}, resumed=3)]).result == "mismatch"


@pytest.mark.parametrize(("too_early", "is_gap"), [([], False), ([True], True), ([True, False], False)])
def test_kills_that_are_all_too_early_for_a_seek_leave_it_untested(too_early: list[bool], is_gap: bool) -> None:
    restarted = trace(AFTER, resumed=3)
    for is_too_early in too_early:
        restarted.add(Sought("j", 0, is_too_early))
    found = judge(trace(ALL), trace(BEFORE), [restarted])
    assert found.result == "exact"
    assert any(gap.kind == "data_position" for gap in found.not_tested) == is_gap


def test_a_warning_is_a_cause_only_if_the_runs_differ() -> None:
    killed = trace(BEFORE)
    killed.add(Logged("j", 0, "state_not_saved", {"reason": "a hook"}))
    found = judge(trace(ALL), killed, [trace(AFTER, resumed=3)])
    assert (found.result, found.causes, found.warnings) == ("exact", [], ["state_not_saved: a hook."])
    assert "state_not_saved: a hook." in [gap.text for gap in found.not_tested]
    found = judge(trace(ALL), killed, [trace(AFTER, since(4, W="x"), resumed=3)])
    assert (kinds(found), found.causes[0].text, found.warnings) == (["unsaved_state"], "state_not_saved: a hook.", [])


@pytest.mark.parametrize(
    ("event", "expected"),
    [
        ("random_operators", ["rng"]),
        ("other_draws", ["rng"]),
        ("dataloader_unverified", ["data_position", "outside_checkpoint"]),
    ],
)
def test_mindspore_warnings_are_quoted(event: str, expected: list[str]) -> None:
    def mindspore(step: int, rank: int) -> dict[str, str]:
        return {"framework": "'mindspore'"}

    restarted = trace(AFTER, lambda step, rank: {**mindspore(step, rank), "W": "x"}, resumed=3)
    restarted.add(Logged("j", 0, event, {"note": "the advice"}))
    found = judge(trace(ALL, mindspore), trace(BEFORE, mindspore), [restarted])
    assert (kinds(found), found.warnings) == (expected, [])
    assert "the advice" in found.causes[0].text
    assert all("ops.dropout" in cause.text for cause in found.causes[1:])


@pytest.mark.parametrize(("is_before_kill", "result"), [(True, "exact"), (False, "incomplete")])
def test_a_new_structure_is_exact_only_if_the_restart_loaded_it(is_before_kill: bool, result: str) -> None:
    reference, killed = trace(ALL), trace(BEFORE)
    for run in (reference, killed) if is_before_kill else (reference,):
        run.add(Logged("j", 0, "structure_changed", {"reason": "a group was added"}))
    found = judge(reference, killed, [trace(AFTER, resumed=3)])
    assert (found.result, kinds(found)) == (result, [] if is_before_kill else ["structure_changed"])


def test_unsaved_state_is_a_cause_and_prevents_exact() -> None:
    reference = trace(ALL)
    for rank in range(2):
        reference.add(Logged("j", rank, "unsaved_state", {"type": "EMA", "name": "ema", "note": "add EMA `ema`"}))
    reference.add(Logged("other", 0, "unsaved_state", {"type": "Other", "name": "", "note": "add it"}))
    for change, result in ((same, "incomplete"), (since(4, W="x"), "mismatch")):
        found = judge(reference, trace(BEFORE), [trace(AFTER, change, resumed=3)])
        assert (found.result, [cause.text for cause in found.causes]) == (result, ["unsaved_state: add EMA `ema`."])


@pytest.mark.parametrize(
    ("restarted", "kind"),
    [
        (trace(ALL), "not_resumed"),
        (trace(ALL, job="j-2"), "not_resumed"),
        (trace(ALL, job="j-train2"), "not_resumed"),
        (trace([4, 5], resumed=3), "step_count"),
        (trace([], resumed=3), "step_count"),
        (trace([7], resumed=3), "step_count"),
    ],
)
def test_a_restart_that_trains_other_steps_is_a_mismatch(restarted: Trace, kind: str) -> None:
    found = judge(trace(ALL), trace(BEFORE), [restarted])
    assert (found.result, kinds(found)) == ("mismatch", [kind])


def test_a_restart_must_end_where_the_training_ended() -> None:
    assert kinds(judge(trace(ALL, last=0), trace(BEFORE), [trace(range(4, 8), resumed=3)])) == ["step_count"]


def test_a_step_counts_once_it_is_committed_and_all_ranks_have_reported_it() -> None:
    run = trace([1])
    run.add(State("j", 0, 2, {}, {}))
    run.add(Committed("j", 0, 2, is_last=True))
    run.add(Finished("j", 0))
    assert (run.steps, run.is_waiting) == ([1], False)
    run.add(State("j", 1, 2, {}, {}))
    assert (run.steps, run.is_waiting) == ([1, 2], True)


def test_a_mismatch_is_attributed_to_the_kill_before_it() -> None:
    def chain(change: Change, resumed: int = 4) -> Verdict:
        restarts = [trace([3, 4], change, resumed=2, last=4), trace([5, 6], change, resumed=resumed)]
        return judge(trace(ALL), trace([1, 2]), restarts)

    found = chain(same)
    assert (found.result, found.kill_points, found.compared_steps) == ("exact", [2, 4], [3, 4, 5, 6])
    assert [chain(since(step, W="x")).killed_after for step in (4, 5)] == [2, 4]
    assert kinds(chain(same, resumed=2)) == ["not_resumed"]


@pytest.mark.parametrize(
    ("event", "run", "result"),
    [
        ("rng_used_after_step", 0, "incomplete"),
        ("epoch_loop_not_resumable", 0, "incomplete"),
        ("epoch_start_repeated", 2, "incomplete"),
        ("dataloader_inexact", 0, "incomplete"),
        ("dataloader_inexact", 2, "exact"),
    ],
)
def test_exact_never_comes_with_a_warning_that_a_resume_would_differ(event: str, run: int, result: str) -> None:
    runs = [trace(ALL), trace(BEFORE), trace(AFTER, resumed=3)]
    runs[run].add(Logged("j", 1, event, {"reason": "it differs"}))
    found = judge(*runs[:2], runs[2:])
    assert (found.result, found.warnings, len(found.causes)) == (result, [], result != "exact")


@pytest.mark.parametrize(
    ("killed", "restarted", "result"),
    [
        pytest.param(same, same, "exact", id="restored"),
        pytest.param(same, since(4, T="x"), "incomplete", id="tensor"),
        pytest.param(same, since(4, count="x", best="x"), "incomplete", id="all-scalars"),
        pytest.param(same, since(4, count="x"), "exact", id="one-scalar"),
        pytest.param(same, lambda step, _: {"T": "x"} if step == 4 else {}, "exact", id="overwritten"),
        pytest.param(since(1, T="y"), since(4, T="x"), "exact", id="timings"),
    ],
)
def test_a_live_object_must_have_its_contents_after_a_restart(killed: Change, restarted: Change, result: str) -> None:
    runs = [trace(ALL), trace(BEFORE), trace(AFTER, resumed=3)]
    for run, change in zip(runs, (same, killed, restarted), strict=True):
        for step in run.steps:
            items = dict.fromkeys(("T", "count", "best"), str(step)) | change(step, 1)
            run.add(Observed("j", 1, step, {"the EMA `ema`": LiveObject({"T": items.pop("T")}, items)}))
    found = judge(*runs[:2], runs[2:])
    assert found.result == result
    assert all("the EMA `ema`" in cause.text for cause in found.causes)


def test_flattening_keeps_every_difference() -> None:
    values = [1, 1.0, True, "1", b"1", None, [], {}, [1], (1,), 0.0, -0.0, 1 << 99, np.ones(2), np.ones(2, "f4")]
    values += ["a" * 99, "a" * 98 + "b", {"a": 1}, {"b": 1}, {1: 1}, {"1": 1}, [{"a": 1}], [{"a": 1}, 1]]
    assert len({tuple(flatten({"x": value})) for value in values}) == len(values)
    assert dict(flatten({"groups": [{"lr": 0.5}], "by_id": {3: None}})) == {"groups[0].lr": "0.5", "by_id[3]": "None"}


@pytest.mark.parametrize(("event", "field"), [("cannot_resume", "reason"), ("last_step_not_saved", "why")])
def test_unsavable_state_is_not_taken_for_a_short_training(event: str, field: str) -> None:
    unsaved = trace([])
    unsaved.add(Logged("j", 0, event, {field: "a buffer is sparse."}))
    error = _explain(Run(unsaved, "", "", ""), "run 1", None, BaftError("the training ended too early."))
    assert str(error) == "run 1: the command exited without a checkpoint: a buffer is sparse."


def test_the_warnings_that_affect_the_verdict_exist() -> None:
    assert RESUME_WARNINGS.keys() <= WARNINGS.keys()
