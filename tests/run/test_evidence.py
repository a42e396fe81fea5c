"""What one node reports about its ranks."""

import signal
from dataclasses import replace

import pytest
from msgspec import msgpack

from baftd.run.evidence import EvidenceCollector
from baftd.supervision.accounting import format_positions
from baftd.supervision.model.incident import RankEvidence
from baftd.supervision.rank_state import Phase, Probe, RankError, RankState

RANK = RankState("gpt", "a", 0, 4, pid=100, step=5, epoch=1)
DEAD = replace(RANK, process_state="")
OWN = RankError(1.5, "rank 0 raised ValueError: bad \udc80", '  File "/job/train.py", line 7, in main\n')
PEER = RankError(1.2, "rank 1 raised RuntimeError: [gloo/transport/tcp/pair.cc:553] Connection closed by peer", "other")


def observe(*observations):
    collector = EvidenceCollector(lambda at: at + 1000)
    for now, ranks in enumerate(observations, 1):
        collector.observe(now, ranks)
    return collector


def probed(*answers, function="barrier"):
    """Return a collector whose rank has answered with these lines, one second apart. None is no answer."""
    collector = observe([RANK])
    for now, lines in enumerate(answers, 2):
        collector.observe(now, [RANK])
        if collector.ranks_to_probe(now) and lines:
            collector.on_probe(now, RANK, Probe([f"{function} (train.py:{lines[-1]})"], lines=lines), is_slow=True)
    return collector


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"error": OWN}, (1001.5, "own", 0)),
        ({"error": OWN, "step": 6}, (1001.5, "own", 0)),
        ({"error": OWN, "is_signaled": True, "process_state": ""}, (1001.5, "own", 0)),
        ({"process_state": ""}, (1001, "", 0)),
        ({"signal": signal.SIGSEGV}, (1001, "", signal.SIGSEGV)),  # it is still releasing its memory
        ({"has_crashed": True, "phase": Phase.LEFT}, (1001, "", 0)),  # an older trainer
        ({"is_signaled": True}, (1001, "", signal.SIGTERM)),
        ({"is_signaled": True, "process_state": ""}, (1001, "", signal.SIGTERM)),
        ({"error": PEER, "process_state": ""}, (1001.2, "peer", 0)),
        ({"phase": Phase.FINISHED, "process_state": ""}, (1009, "", 0)),
    ],
)
def test_a_node_has_one_failure_for_a_rank_and_its_command(fields, expected):
    collector = observe([RANK], *[[replace(RANK, **fields)]] * 2)
    collector.on_exit(9, 1, "the command exited with status 1", has_waited=False)
    evidence = collector.evidence()
    [failure] = filter(None, [evidence.failure, evidence.ranks[0].failure])
    assert (failure.at, failure.source, failure.signal) == expected
    assert msgpack.decode(msgpack.encode(evidence), type=type(evidence)) == evidence


def test_a_cause_precedes_the_connection_errors_that_were_reported_before_it():
    assert observe([replace(RANK, rank=1, pid=101, error=PEER), replace(RANK, error=OWN)]).errors == [OWN, PEER]


@pytest.mark.parametrize("attempt_id", "ab")
def test_a_failure_from_which_the_launcher_has_recovered_is_forgotten(attempt_id):
    failed, successor = replace(RANK, error=OWN), replace(RANK, pid=200, attempt_id=attempt_id)
    assert not observe([failed], [failed, successor], [replace(failed, process_state=""), successor]).has_failed


@pytest.mark.parametrize(("error", "errors"), [(None, []), (OWN, [OWN])])
def test_during_the_termination_an_error_counts_and_a_death_does_not(error, errors):
    collector = observe([RANK])
    collector.on_end()
    collector.observe(2, [replace(DEAD, error=error)])
    assert (collector.errors, collector.evidence().ranks[0].state) == (errors, "running")


@pytest.mark.parametrize(
    ("answers", "fields", "has_waited"),
    [
        ([(7,), (7,)], {}, True),
        ([(6,), (7,)], {}, False),
        ([None] * 3, {}, True),
        ([(7,), (7,)], {"step": 6}, False),
        ([(7,), (7,)], {"error": OWN}, True),
        ([(6,), (6,)], {"error": OWN}, False),
    ],
)
def test_a_rank_has_waited_if_it_fails_where_it_was_blocked(answers, fields, has_waited):
    collector = probed(*answers)
    collector.observe(9, [replace(DEAD, **fields)])
    assert collector.evidence().ranks[0].failure.has_waited == has_waited


@pytest.mark.parametrize(("seconds", "has_waited"), [(10, False), (70, True)])
def test_a_death_during_a_computation_is_not_taken_for_a_watchdog(seconds, has_waited):
    collector = probed(*[(7,)] * seconds, function="compile")
    collector.observe(99, [DEAD])
    assert collector.evidence().ranks[0].failure.has_waited == has_waited


def test_the_position_outlives_the_rank_and_its_place_is_the_part_that_did_not_move():
    collector = probed((9, 4, 1), (9, 4, 2), (9, 4, 2))
    collector.observe(9, [DEAD])
    [rank] = collector.evidence().ranks
    assert (rank.state, rank.is_still, rank.lines, rank.place) == ("running", True, (9, 4, 2), (9, 4))
    assert collector.ranks_to_probe(99) == []


def test_ranks_in_the_same_place_share_a_line():
    frames = ["all_reduce (c10d.py:1)"] * 2 + ["load (train.py:2)"]
    assert format_positions([RankEvidence(rank=n, step=7, stack=(one,)) for n, one in enumerate(frames)]) == [
        "  ranks 0-1: after step 7, in all_reduce (c10d.py:1)",
        "  rank 2: after step 7, in load (train.py:2)",
    ]
