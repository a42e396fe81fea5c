"""The decisions about node ranks. tests/site/scenarios/membership.py runs them with daemons and Redis."""

import random

import pytest
from msgspec import msgpack

from baftd.errors import TryAgain, UsageError
from baftd.supervision.model.incident import CANCELED_STATUS, Request
from baftd.supervision.model.roster import SAVING
from baftd.supervision.roster.rules import drain, readmit, submit
from tests.supervision.roster_run import LEASE, Run


def test_spares_take_the_ranks_that_they_prepared_for():
    run = Run("abcdef", 4)
    run.lose("c")
    run.lose("a")
    assert (run.roster.phase, run.roster.successors) == ("running", {"e": 2, "f": 0})
    assert (run.fail("b"), run.roster.host, run.roster.history.counts) == ("fbed", "f", {"lost": 1})


@pytest.mark.parametrize("is_lost", [False, True])
def test_a_run_ends_with_the_result_of_the_final_saves(is_lost):
    run = Run("abc", 2)
    run.report("a", "done", status=SAVING)
    run.turn()
    assert run.roster.status != SAVING
    run.report("b", "done", status=SAVING)
    run.report("a", "done", status=5, detail="the disk is full")
    run.turn()
    assert (run.roster.phase, run.roster.status) == ("running", SAVING)
    run.lose("b" * is_lost)
    run.report("b", "done", status=0)
    run.turn()
    assert (run.roster.result, run.roster.status) == ((1, 5, "the disk is full"), 0)


def test_only_the_last_node_moves_when_the_job_shrinks():
    run = Run("abcd", 2, 4)
    run.lose("b")
    assert run.fail("a") == "adc"


def test_a_new_run_waits_for_more_nodes_before_it_starts_small():
    run = Run("ab", 2, 4)
    assert [run.start(2 * LEASE), run.start(LEASE)] == [None, "ab"]


def test_a_member_that_answers_probes_keeps_its_rank_for_longer():
    run = Run("abc", 2)
    run.silent["b"] = 5 * LEASE
    run.end("a")
    assert run.roster.phase == "ending"
    run.silent["b"] = 6 * LEASE
    assert run.start() == "ac"


def test_a_node_that_has_succeeded_restarts_with_the_others():
    run = Run("abc", 2)
    run.report("a", "done")
    run.lose("b")
    assert run.start() == "ac"


def test_a_drain_is_no_failure_and_outlasts_the_run():
    run = Run("abc", 2)
    drain(run.roster, "a", 0, force=False)
    with pytest.raises(TryAgain, match="no spare for b"):
        drain(run.roster, "b", 0, force=False)
    run.turn()
    assert (run.fail("b"), run.roster.failures) == ("cb", 0)
    run.report("cb", "done")
    run.turn()
    run.report("c", "left", is_leaving=True)
    run.join("ab")
    assert run.start(LEASE) is None
    readmit(run.roster, "a", 0)
    assert (run.start(), run.roster.run) == ("ab", 2)


def test_a_drained_node_stays_out_when_its_suspicion_is_cleared():
    run = Run("abc", 2)
    assert [run.fail("a"), run.fail("a")] == ["ab", "cb"]
    drain(run.roster, "a", 0, force=False)
    assert run.end("c").cleared == ("a",)
    assert run.roster.roles()["a"] == ("drained", None)


def test_a_drained_nodes_memory_is_needed_until_the_job_has_a_new_checkpoint():
    run = Run("abc", 2)
    drain(run.roster, "a", 0, force=False)
    run.turn(is_self_contained=True)
    assert run.fail("b") == "cb"
    run.turn()
    assert not run.roster.evicted["a"].has_moved
    run.turn(is_self_contained=True)
    assert run.roster.evicted["a"].has_moved


def test_an_attempt_is_not_over_while_a_member_is_stopping_its_ranks():
    run = Run("ab", 2)
    run.report("a", "ended", status=1)
    run.report("b", "stopping")
    run.turn()
    assert run.roster.phase == "ending"
    run.report("b", "ended", status=1)
    run.turn()
    assert run.roster.phase == "forming"


def test_a_canceled_run_ends_once_all_members_have_saved():
    run = Run("ab", 2)
    submit(run.roster, Request(kind="cancel"), 0)
    run.report("ab", "ended", command="train")
    run.turn()
    run.report("a", "quit")
    run.turn()
    assert run.roster.phase == "forming"
    run.report("b", "quit")
    run.turn()
    assert (run.roster.phase, run.roster.result[1]) == ("over", CANCELED_STATUS)


def test_a_run_is_over_once_all_nodes_have_left():
    run = Run("ab", 2)
    run.report("ab", "left", is_leaving=True)
    run.turn()
    assert (run.roster.phase, run.roster.cause) == ("over", "nodes a, b left the job")


def test_an_unhealthy_node_cannot_be_readmitted():
    run = Run("abc", 2)
    run.end("a")
    run.report("b", "unhealthy", detail="no devices")
    assert run.start() == "ac"
    with pytest.raises(UsageError, match="no devices"):
        readmit(run.roster, "b", 0)


def test_another_size_is_refused_only_while_the_run_exists():
    run = Run("ab", 2)
    run.join("c", nnodes=(1, 1))
    assert run.roster.refused == [run.reports["c"].instance]
    run.lose("ab")
    assert (run.roster.refused, run.start(LEASE)) == ([], "c")


@pytest.mark.parametrize("seed", range(5))
def test_healthy_nodes_keep_their_ranks_and_the_roster_stays_small(seed):
    choose, run = random.Random(seed), Run([f"n{i}" for i in range(8)], 6)
    for attempt in range(100):
        before = run.roster.members
        gone = choose.sample(before, choose.randint(0, 2))
        run.lose(gone)
        assert run.fail(choose.choice(before), steps=choose.choice([0, 100]))
        gone += run.roster.evicted
        assert len(set(run.roster.members)) == 6
        assert [old for old, new in zip(before, run.roster.members, strict=True) if old != new] == [
            node for node in before if node in gone
        ]
        for node in gone:
            readmit(run.roster, node, 0)
        run.join(choose.choice([node, f"{attempt}-{i}"]) for i, node in enumerate(gone) if node in run.lost)
    account = len(msgpack.encode(run.roster.account))
    assert account < 8000
    assert len(msgpack.encode(run.roster)) - account < 5000
