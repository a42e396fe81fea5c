"""Which members change places with spares when the evidence does not single out one node."""

import pytest

from baftd.supervision.actions import respond
from baftd.supervision.diagnosis import diagnose
from baftd.supervision.model.incident import Evidence, History, RankEvidence
from tests.supervision.roster_run import Run, failed

NVLINK = "rank 1 raised RuntimeError: CUDA error: uncorrectable NVLink error detected during the execution"
WAITS = {"stack": ("<wait>", "log (train.py:5)"), "is_still": True}
SILENT = {"state": "silent", "is_still": True}
"""No probe is answered, which is suspicious but may be a wait that holds the GIL."""
NODES = "abcdefgh"


def nvlink(at):
    return failed(NVLINK, "hardware", at=at)


def stall(run, nodes):
    return run.fail(nodes, SILENT, WAITS, steps=3, expired="learned")


@pytest.mark.parametrize(("silent", "attempts"), [("f", 2), ("ef", 2), ("def", 3)])
def test_nodes_that_have_probably_stalled_are_tried_first(silent, attempts):
    run = Run(NODES + "st", len(NODES), unattended=True)
    has_culprit = ["f" in stall(run, silent) for _ in range(attempts)]
    assert has_culprit == [True] * (attempts - 1) + [False]
    assert run.roster.evicted == {}


def test_a_stall_that_is_probable_on_changing_nodes_gets_no_early_trial():
    run = Run(NODES + "st", len(NODES), unattended=True)
    assert [stall(run, "f"), stall(run, "c")] == [NODES, NODES]


@pytest.mark.parametrize("unattended", [False, True])
def test_a_hardware_error_of_several_nodes_sets_aside_the_first_to_fail(unattended):
    run = Run(NODES + "s", len(NODES), unattended=unattended)
    assert run.fail("f", nvlink(1.0), nvlink(1.1), steps=3) == "abcdesgh"
    assert (run.roster.evicted, list(run.roster.set_aside)) == ({}, ["f"])


def test_trials_find_the_source_of_a_shared_hardware_error_among_the_nodes_that_have_it():
    run = Run(NODES + "st", len(NODES))
    for _ in range(2):
        rack = run.roster.members[4:]
        members = run.fail(rack, nvlink(1.0), steps=3)
    assert members.startswith("abcd")
    assert "h" not in members
    assert (run.roster.evicted, sorted(run.roster.set_aside)) == ({}, ["g", "h"])


def test_a_kernel_that_reports_hardware_errors_everywhere_becomes_a_crash_loop():
    run = Run(NODES + "s", len(NODES), unattended=True)
    excused = []
    for _ in range(10):
        run.fail(run.roster.members, nvlink(1.0), steps=3)
        excused.append(run.roster.history.action.is_excused)
    assert excused == [True] * 2 + [False] * 8
    assert run.roster.evicted == {}


def test_a_node_is_readmitted_if_its_hardware_error_returns_on_several_others():
    run = Run("abcs", 3)
    assert run.fail("a", nvlink(1.0), steps=500) == "sbc"
    run.fail("bc", nvlink(1.0), steps=3)
    assert run.roster.evicted == {}


def test_the_first_node_to_fail_is_tried_even_if_the_incident_cannot_list_it():
    members = {f"n{number:03}": number for number in range(200)}
    evidence = {
        node: Evidence(ranks=(RankEvidence(rank=rank, **nvlink(1.0 if node == "n199" else 1.1)),), world=200)
        for node, rank in members.items()
    }
    history = History()
    action = respond(diagnose(evidence, members, history, 0.0), evidence, history, spares=1, surplus=1)
    assert action.set_aside == ("n199",)


@pytest.mark.parametrize("symptom", [nvlink(1.0), WAITS], ids=["hardware error", "stall"])
@pytest.mark.parametrize("culprit", range(3))
def test_trials_are_repeated_after_an_outage_has_used_them_up(symptom, culprit):
    run = Run("abcs", 3, unattended=True)
    run.fail("", steps=3)
    for _ in range(12):
        run.fail("")
    broken = run.roster.members[culprit]
    excused = []
    while broken in run.roster.members and len(excused) < 16:
        run.fail(run.roster.members, symptom)
        excused.append(run.roster.history.action.is_excused)
    assert broken not in run.roster.members
    assert not any(excused)


def test_a_spare_that_stalls_too_is_tried_once_all_members_have_been():
    run = Run("abst", 2, unattended=True)
    members = [set(stall(run, "")) for _ in range(4)]
    assert members == [{"a", "b"}, {"a", "b"}, {"s", "t"}, {"a", "b"}]
    stall(run, "")
    assert not run.roster.history.action.is_excused
