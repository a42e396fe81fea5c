"""The decisions about node ranks. tests/site/scenarios/membership.py runs them with daemons and Redis."""

import random

import pytest
from msgspec import msgpack
from msgspec.structs import replace

from baftd.checkpoint.model._roster import SAVING, Roster, RunReport
from baftd.coordination._roster import Observation, advance, drain, readmit
from baftd.errors import TryAgain, UsageError

LEASE = 10


class Run:
    def __init__(self, nodes, fewest, most=None):
        self.roster, self.nnodes = Roster(created_at=0), (fewest, most or fewest)
        self.now, self.reports, self.silent, self.lost = 0, {}, {}, set()
        self.join(nodes)
        self.start()

    def join(self, nodes, **fields):
        for node in nodes:
            self.reports[node] = RunReport(**{"instance": f"{node}{self.now}", "nnodes": self.nnodes, **fields})
            self.silent[node] = 0
            self.lost.discard(node)
        self.turn()

    def turn(self, seconds=1):
        self.now += seconds
        lost = self.lost & set(self.roster.members) & set(self.roster.nodes)
        advance(self.roster, Observation(self.now, self.reports, self.silent, lost), LEASE)
        self.roster = msgpack.decode(msgpack.encode(self.roster), type=Roster)

    def report(self, nodes, state, **fields):
        fields = {"run": self.roster.run, "generation": self.roster.generation, "failed_at": None, **fields}
        for node in nodes:
            if not self.silent[node]:
                self.reports[node] = replace(self.reports[node], state=state, host=node, **fields)

    def start(self, seconds=1):
        self.report([node for node, one in self.reports.items() if one.state not in ("unhealthy", "left")], "ready")
        self.turn(seconds)
        if self.roster.phase != "running":
            return None
        self.report(self.roster.members, "running")
        return "".join(self.roster.members)

    def lose(self, nodes):
        self.silent |= dict.fromkeys(nodes, LEASE)
        self.lost |= set(nodes)
        self.turn()

    def end(self, first, steps=0):
        self.report(self.roster.members, "ended", steps=steps, failed_at=self.now + 0.001, status=1)
        self.report([first], "ended", steps=steps, failed_at=self.now, status=7)
        self.turn()

    def fail(self, first, steps=0):
        self.end(first, steps)
        return self.start()


def test_spares_take_the_ranks_that_they_prepared_for():
    run = Run("abcdef", 4)
    run.lose("c")
    run.lose("a")
    assert (run.roster.phase, run.roster.successors) == ("running", {"e": 2, "f": 0})
    assert (run.fail("b"), run.roster.host, run.roster.blame.suspect) == ("fbed", "f", "")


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


def test_an_older_member_that_is_done_may_keep_the_status_of_a_failed_attempt():
    run = Run("ab", 2)
    run.report("ab", "done", status=5)
    run.turn()
    assert run.roster.result == (1, 0, "")


def test_only_the_last_node_moves_when_the_job_shrinks():
    run = Run("abcd", 2, 4)
    run.lose("b")
    assert run.fail("a") == "adc"


def test_a_new_run_waits_for_more_nodes_before_it_starts_small():
    run = Run("ab", 2, 4)
    assert [run.start(2 * LEASE), run.start(LEASE)] == [None, "ab"]


@pytest.mark.parametrize(
    ("nodes", "failures", "members", "evicted"),
    [
        ("abc", "bab", "ab", ""),
        ("ab", "bbb", "ab", ""),
        ("abc", "bb", "ac", "b"),
        ("abcd", "bbaa", "dc", "ba"),
        ("abcd", "bbcccc", "ac", ""),
    ],
)
def test_evictions(nodes, failures, members, evicted):
    run = Run(nodes, 2)
    assert [run.fail(node) for node in failures][-1] == members
    assert "".join(run.roster.evicted) == evicted


def test_a_replacement_that_breaks_much_later_is_evicted_too():
    run = Run("abcd", 2)
    assert [run.fail("b"), run.fail("b"), run.fail("c", steps=500), run.fail("c")] == ["ab", "ac", "ac", "ad"]
    assert list(run.roster.evicted) == ["b", "c"]


def test_useless_evictions_are_limited_and_undone():
    run = Run("abcdefghij", 5)
    assert [run.fail(node) for node in "aabbccdd"][-1] == "fghde"
    run.end("d")
    run.report("e", "quit", detail="crash loop")
    run.turn()
    assert (run.roster.result, run.roster.evicted) == ((1, 7, "crash loop"), {})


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
    assert len(msgpack.encode(run.roster)) < 3000
