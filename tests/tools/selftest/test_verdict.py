"""Test the reference state and the rules that turn the trainers' reports into failures and warnings."""

from __future__ import annotations

import numpy as np
import pytest
from msgspec.structs import replace

from baftd.tools.selftest.protocol import Collectives, Measurements, Rescue, Restore, Round
from baftd.tools.selftest.ranks import Rank, RanksResult
from baftd.tools.selftest.reference import COUNTER, LAYERS, Reference, momentum_name, weight_name
from baftd.tools.selftest.verdict import judge, judge_ranks

STEPS = 4
FAST = Measurements(bytes_per_second=1e10, overlap=1.0, in_windows=0.0, stall_seconds=1e-4, copy_seconds=0.01)
GOOD = Round(
    kind="overlap", mode="eager", steps=STEPS, snapshots=STEPS, last_committed=8, host_ahead=STEPS,
    host_memory="pinned", measurements=FAST, restore=Restore(step=8, mismatches=[]),
)  # fmt: skip


def test_the_reference_equals_float32_training_and_every_update_changes_every_element() -> None:
    reference = Reference(1)
    state = dict(reference.tensors(0))
    for _ in range(2000):
        before = {name: value.copy() for name, value in state.items()}
        state[COUNTER] += 1
        for layer in range(LAYERS):
            state[momentum_name(layer)] += reference.inputs
            state[weight_name(layer)] -= state[momentum_name(layer)]
        assert all((state[name] != before[name]).all() for name in state)
    assert reference.compare(2000, state.__getitem__) == []


def test_the_reference_has_the_requested_size() -> None:
    assert sum(value.nbytes for _, value in Reference(8 << 20).tensors(0)) == pytest.approx(8 << 20, rel=0.01)


def test_ranks_have_different_states() -> None:
    assert len(Reference(1, rank=1).compare(3, dict(Reference(1).tensors(3)).__getitem__)) == 2 * LAYERS


def test_a_comparison_names_a_flipped_bit_and_a_missing_tensor() -> None:
    reference = Reference(1 << 20)
    state = dict(reference.tensors(3))
    state[weight_name(2)].view(np.uint32).flat[77] ^= 1
    state[momentum_name(5)] = np.empty(0, np.float32)
    flipped, missing = reference.compare(3, state.__getitem__)
    assert flipped.startswith("layers.2.weight: 1 of ")
    assert "index 77" in flipped
    assert missing.startswith("layers.5.momentum: expected float32")


def test_a_good_round_has_no_findings() -> None:
    assert judge([GOOD, replace(GOOD, kind="staging", staged_bytes=1)], STEPS) == []


def test_a_requested_launch_callback_must_be_the_gate_of_every_graph_round() -> None:
    rounds = [replace(GOOD, mode="pynative", gate="hook"), replace(GOOD, mode="graph", gate="launch_callback")]
    assert judge(rounds, STEPS, launch_callback=True) == []
    rounds += [replace(GOOD, mode="graph", gate="custom_op")] * 2
    assert judge(rounds, STEPS) == []
    (finding,) = judge(rounds, STEPS, launch_callback=True)
    assert (finding.name, finding.state) == ("launch_callback", "warn")
    assert "not used" in finding.text
    assert "custom_op" in finding.text


@pytest.mark.parametrize(
    ("change", "state", "text"),
    [
        ({"snapshots": STEPS - 1}, "fail", "too few snapshots"),
        ({"kind": "audit", "audits": 1}, "fail", "only 1 of 4 snapshots were audited"),
        ({"restore": None}, "fail", "not restored"),
        ({"restore": Restore(step=0, mismatches=[])}, "fail", "restarted from step 0"),
        ({"restore": Restore(step=0, mismatches=[]), "last_committed": 0}, "fail", "restarted from step 0"),
        ({"restore": Restore(step=7, mismatches=[])}, "fail", "step 8 was committed"),
        ({"restore": Restore(step=8, mismatches=["counter: differs"])}, "fail", "counter"),
        ({"failures": ["dropped"]}, "fail", "dropped"),
        ({"host_memory": "bounce"}, "warn", "bounce buffers"),
        ({"host_memory": "pageable", "measurements": replace(FAST, overlap=0.0)}, "warn", "no host memory"),
        ({"gate": "none", "measurements": replace(FAST, overlap=0.0)}, "warn", "no gate"),
        ({"measurements": replace(FAST, overlap=0.2)}, "warn", "only 20%"),
        ({"measurements": None}, "warn", "no copy was timed"),
        ({"kind": "barrier"}, "warn", "wait was not fully tested"),
        ({"kind": "staging"}, "warn", "staging was not tested"),
        ({"host_ahead": 0}, "warn", "never ran ahead"),
    ],
)
def test_findings(change: dict[str, object], state: str, text: str) -> None:
    (finding,) = judge([replace(GOOD, **change)], STEPS)
    assert finding.state == state
    assert text in finding.text
    assert finding.advice


def collectives_round(delay: float, **change: object) -> Round:
    times = Collectives(count=8, nbytes=1 << 20, seconds_with_copy=0.1 + delay, seconds_without_copy=0.1)
    return replace(GOOD, kind="collectives", collectives=times, **change)


RESCUED = Rescue(step=8, stuck=True, seconds=4.0)


@pytest.mark.parametrize(
    ("result", "rescue", "expected"),
    [
        (collectives_round(0.002), RESCUED, []),
        (collectives_round(0.002, recorder="readable"), RESCUED, []),
        (collectives_round(0.002, recorder="off"), RESCUED, [("flight recorder", "warn")]),
        (collectives_round(0.002, recorder="unreadable"), RESCUED, [("flight recorder", "fail")]),
        (collectives_round(0.009), RESCUED, [("rank 1 collectives", "warn")]),
        (collectives_round(0.009, host_ahead=None), RESCUED, []),
        (replace(GOOD, kind="pipeline", measurements=replace(FAST, in_windows=0.9)), RESCUED, []),
        (replace(GOOD, kind="pipeline"), RESCUED, [("rank 1 pipeline", "warn")]),
        (replace(GOOD, kind="rescue"), replace(RESCUED, stuck=False), [("rescue", "warn")]),
        (replace(GOOD, kind="rescue"), replace(RESCUED, step=9), [("rescue", "fail")]),
        (replace(GOOD, kind="rescue", restore=None), RESCUED, [("rank 1 rescue", "fail")]),
    ],
)
def test_findings_of_ranks(result: Round, rescue: Rescue, expected: list[tuple[str, str]]) -> None:
    job = RanksResult([Rank(0, "", [GOOD]), Rank(1, "", [result])], rescue)
    assert [(finding.name, finding.state) for finding in judge_ranks(job, STEPS)] == expected


def test_only_the_rank_that_stopped_the_job_is_blamed() -> None:
    stopped = replace(GOOD, kind="pipeline", restore=None)
    job = RanksResult([Rank(0, "", [stopped]), Rank(1, "", [replace(stopped, failures=["dropped"])])])
    assert [finding.name for finding in judge_ranks(job, STEPS)] == ["rank 1 pipeline"]
    job = RanksResult([Rank(0, "", [stopped])], error="rank 1 timed out")
    assert [(finding.text, finding.state) for finding in judge_ranks(job, STEPS)] == [(job.error, "fail")]
