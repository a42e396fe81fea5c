"""Which end of a failed connection is named, and what the roster does about it."""

import json
import os
from contextlib import closing

import pytest

from baft_client.process import run_reporter
from baftd.checkpoint.model.participants import Participants
from baftd.errors import BaftError, RankError, TryAgain, UsageError
from baftd.run.evidence import EvidenceCollector
from baftd.supervision import cutoff, rank_state
from baftd.supervision.cutoff import locate_fault, locate_fetch_fault
from baftd.supervision.model.incident import ISOLATED, Cutoff
from baftd.supervision.rank_file import DIRECTORY_VARIABLE, RankDirectory, RankIdentity
from baftd.supervision.roster.rules import drain, readmit
from baftd.wire.codec import error_reply, reply_error
from tests.supervision.roster_run import Run, failed

REFUSED = failed("rank 0 raised baftd.errors.TryAgain: job gpt cannot resume without its ranks on node b", "peer")
SEGFAULT = failed("rank 0 (pid 7) was killed by SIGSEGV", "", signal=11)


def reaches(nodes, has_ranks=True, **stalls):
    return cutoff.Testimony(dict.fromkeys(nodes, 0.0) | stalls, has_ranks)


@pytest.mark.parametrize(
    ("targets", "witnesses", "nodes", "successor"),
    [
        ("a", {"w": reaches("m"), "x": None}, "a", ""),
        ("ab", {"w": reaches("m")}, "ab", ""),
        ("ab", {"w": reaches("ma")}, "b", ""),
        ("a", {"w": None, "x": None}, "m", ""),
        ("ab", {}, "m", ""),
        ("a", {"w": reaches("a")}, "m", ""),
        ("a", {"w": reaches("m", a=7.0)}, "a", ""),
        ("z", {"w": reaches("z", m=7.0)}, "m", ""),
        ("z", {"w": reaches(""), "x": reaches("mz")}, "z", "x"),
        ("z", {"w": reaches("mz", has_ranks=False)}, "z", ""),
    ],
)
def test_witnesses_show_which_end_is_broken(targets, witnesses, nodes, successor):
    fault = locate_fault("m", targets, witnesses, are_members=True)
    assert ("".join(fault.nodes), fault.successor) == (nodes, successor)


@pytest.mark.parametrize("witnesses", [{}, {"w": reaches("ab")}])
def test_both_ends_of_a_broken_link_name_the_same_member(witnesses):
    by_a = locate_fault("a", "b", witnesses, are_members=True)
    assert by_a.nodes == locate_fault("b", "a", witnesses, are_members=True).nodes


def test_a_member_is_not_named_for_its_link_to_a_node_without_ranks():
    assert locate_fault("z", "a", {"w": reaches("az")}, are_members=False).nodes == ("a",)


@pytest.mark.parametrize(
    ("by_fetcher", "by_leader", "node"),
    [
        (reaches("f"), reaches("f"), "s"),
        (reaches("f"), reaches("fs"), "f"),
        (reaches("f"), reaches("f", s=7.0), "s"),
        (reaches("fs"), reaches("s", f=7.0), "f"),
        (reaches("fs"), reaches("fs"), "s"),
    ],
)
def test_a_source_keeps_its_place_if_only_one_node_cannot_reach_it(by_fetcher, by_leader, node):
    assert locate_fetch_fault("f", "s", by_fetcher, by_leader).nodes == (node,)


def test_a_node_is_ruled_out_only_for_epochs_whose_list_is_complete():
    participants = Participants({"old": 3, "member": 5}, complete_from=3)
    assert [participants.may_include(node, 4) for node in ("old", "member", "stranger")] == [False, True, False]
    assert participants.may_include("stranger", 2)
    assert Participants({"member": 5}).may_include("stranger", 5)


def cut_off(run, nodes, **fields):
    return run.fail("", others=REFUSED, cutoff=Cutoff(attempt_id="", reason="no contact", nodes=tuple(nodes), **fields))


def written_off(run):
    return "".join(node for node, eviction in run.roster.evicted.items() if eviction.is_unreachable)


@pytest.mark.parametrize(
    ("nodes", "suspects", "members", "evicted"),
    [
        ("abcs", "b", "asc", "b"),
        ("abcst", "bc", "ast", "bc"),
        ("abc", "b", "abc", ""),
        ("abcs", "s", "abc", "s"),
        ("abcs", "x", "abc", ""),
    ],
    ids=["member", "two members", "no spare", "spare", "node of another job"],
)
def test_a_node_is_evicted_when_it_is_unreachable_for_the_second_time(nodes, suspects, members, evicted):
    run = Run(nodes, 3, unattended=True)
    assert cut_off(run, suspects) == "abc"
    assert cut_off(run, suspects) == members
    assert written_off(run) == "".join(run.roster.evicted) == evicted
    assert run.roster.history.action.is_excused == bool(evicted)
    assert not run.roster.set_aside


def test_a_restore_stops_waiting_for_a_drained_node_that_is_unreachable():
    run = Run("abs", 2)
    drain(run.roster, "s", run.now, force=False)
    for expected, is_excused in [("", False), ("s", True), ("s", False)]:
        cut_off(run, "s")
        assert (written_off(run), run.roster.history.action.is_excused) == (expected, is_excused)
    assert run.roster.evicted["s"].is_drain


def test_an_isolated_node_is_readmitted_if_the_others_are_isolated_too():
    run = Run("abs", 2)
    assert [cut_off(run, node, symptom=ISOLATED) for node in "bbaa"] == ["ab", "as", "as", "as"]
    assert not run.roster.evicted


def spares_are_cut_off(run, nodes, is_cut_off=True):
    run.report(nodes, "checking", is_cut_off=is_cut_off)
    run.turn()


@pytest.mark.parametrize(
    ("nnodes", "cut", "lost", "members"),
    [((3, 3), "s", "b", "atc"), ((3, 3), "st", "b", "asc"), ((3, 3), "s", "ab", "stc"), ((2, 3), "st", "b", "ac")],
    ids=["other spare", "no other spare", "too few others", "shrinking"],
)
def test_a_spare_that_is_cut_off_is_the_last_resort(nnodes, cut, lost, members):
    run = Run("abcst", *nnodes)
    spares_are_cut_off(run, cut)
    assert "".join(run.roster.unavailable) == cut
    run.lose(lost)
    assert sorted(run.fail("")) == sorted(members)


def test_a_spare_returns_by_itself_once_it_is_reached_again():
    run = Run("abs", 2)
    spares_are_cut_off(run, "s")
    assert [run.fail("a", steps=100) for _ in range(2)] == ["ab", "ab"]
    spares_are_cut_off(run, "s", False)
    assert run.fail("a", steps=100) == "sb"


def test_readmitting_a_spare_that_is_cut_off_explains_why_it_stays_out():
    run = Run("abs", 2)
    spares_are_cut_off(run, "s")
    with pytest.raises(UsageError, match="node s is not evicted, but") as raised:
        readmit(run.roster, "s", run.now)
    assert "returns by itself" in raised.value.hint
    assert run.roster.unavailable_kind("s") == "cut_off"


def evict_for_two_crashes(run, node):
    run.fail(node, steps=100)
    run.fail(node, steps=100)
    assert node in run.roster.evicted


def test_an_evicted_node_gets_a_second_chance_if_its_replacement_never_trains():
    run = Run("abs", 2, unattended=True)
    evict_for_two_crashes(run, "a")
    assert [cut_off(run, "s") for _ in range(4)] == ["sb", "sb", "sb", "ab"]
    assert written_off(run) == "".join(run.roster.evicted) == "s"


def test_two_broken_nodes_do_not_take_turns_for_ever():
    run = Run("abs", 2, unattended=True)
    evict_for_two_crashes(run, "a")
    excused = 0
    for _ in range(30):
        cut_off(run, run.roster.members[0])
        excused += run.roster.history.action.is_excused
    assert excused == 2


@pytest.mark.parametrize("why", ["attended", "drained", "unhealthy", "still trains"])
def test_an_evicted_node_stays_out(why):
    run = Run("abs", 2, unattended=why != "attended")
    evict_for_two_crashes(run, "a")
    if why == "drained":
        drain(run.roster, "a", run.now, force=False)
    if why == "unhealthy":
        run.report("a", "unhealthy")
    steps = 100 if why == "still trains" else 0
    assert {run.fail("s", own=SEGFAULT, steps=steps) for _ in range(8)} == {"sb"}


def test_a_spare_that_seems_cut_off_is_tried_if_a_member_never_trains():
    run = Run("abs", 2, unattended=True)
    run.fail("b", steps=100)
    spares_are_cut_off(run, "s")
    assert [run.fail("a", own=SEGFAULT) for _ in range(4)] == ["ab", "ab", "ab", "sb"]


@pytest.mark.parametrize(
    ("error", "step", "has_waited"),
    [
        (TryAgain("job gpt: step 5 is unavailable"), 0, False),
        (RankError("job gpt: 1 of 2 ranks called resume() within 300 s", is_timeout=True), 0, True),
        (TryAgain("job gpt: step 5 was not saved: it was not committed within 60 s"), 5, True),
    ],
)
def test_a_refusal_to_resume_is_no_timeout_of_a_collective(error, step, has_waited, tmp_path, monkeypatch):
    monkeypatch.setenv(DIRECTORY_VARIABLE, str(tmp_path / "run"))
    monkeypatch.setattr(run_reporter, "exit_after_handlers", lambda: None)
    with closing(RankDirectory(tmp_path / "run", probes=False)):
        reporter = run_reporter.RunReporter(RankIdentity("gpt", "a", 0, 2, os.getpid(), 0))
        try:
            raise reply_error(error_reply(error))
        except BaftError:
            reporter.failed()
        reporter.close(rank_state.Phase.LEFT)
        [path] = tmp_path.glob("run/*.error")
        reported = rank_state.RankError(**json.loads(path.read_text()))

    collector = EvidenceCollector(lambda at: at)
    collector.observe(1.0, [rank_state.RankState("gpt", "a", 0, 2, pid=7, step=step, error=reported)], is_overdue=True)
    assert collector.evidence().ranks[0].failure.has_waited == has_waited
