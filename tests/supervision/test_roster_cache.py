"""The roster decides which attempts use the compile cache, and which of them share MindSpore's graphs."""

import pytest

from baftd.supervision.model.incident import Request
from baftd.supervision.roster.rules import drain, submit
from tests.supervision.roster_run import LEASE, Run


def running(nodes, size):
    run = Run(nodes, size)
    run.turn()
    return run


def crash(run):
    run.end("a")


def lose_a_node(run):
    run.lose("a")
    run.end("")


def lose_all_members(run):
    run.lose("ab")


def drain_a_node(run):
    drain(run.roster, "a", run.now, force=False)
    run.end("")


def replace_a_node(run):
    lose_a_node(run)
    run.join("e")


def restart(run):
    submit(run.roster, Request(kind="restart"), run.now)
    run.end("")


def restart_between_attempts(run):
    crash(run)
    submit(run.roster, Request(kind="restart"), run.now)


def roll_back(run):
    run.end("", request=Request(kind="rollback"))


def roll_back_between_attempts(run):
    crash(run)
    run.report("b", "ended", is_restored=True)


def launch_again(run):
    run.join("ab")


def launch_one_node_again(run):
    run.report("a", "stopping", is_leaving=True)
    run.end("")
    run.join("a")


@pytest.mark.parametrize(
    ("nodes", "event", "is_shared"),
    [
        ("ab", crash, True),
        ("abc", lose_a_node, True),
        ("abcd", lose_all_members, True),
        ("abc", drain_a_node, True),
        ("ab", replace_a_node, True),
        ("ab", restart, False),
        ("ab", restart_between_attempts, False),
        ("ab", roll_back, False),
        ("ab", roll_back_between_attempts, False),
        ("ab", launch_again, False),
        ("abc", launch_again, False),
        ("ab", launch_one_node_again, False),
    ],
)
def test_graphs_are_shared_until_the_user_expects_an_edit_to_apply(nodes, event, is_shared):
    run = running(nodes, 2)
    first = run.roster.cache.run_id
    event(run)
    assert run.start(LEASE)
    second = run.roster.cache.run_id
    assert (run.roster.generation, bool(second), second == first) == (2, True, is_shared)

    run.report(run.roster.members, "running", is_restored=False)
    run.turn()
    assert run.fail("")
    assert run.roster.cache.run_id == second


@pytest.mark.parametrize(
    ("nodes", "event", "origin"),
    [
        ("ab", crash, "restart"),
        ("abcd", lose_all_members, "restart"),
        ("ab", replace_a_node, "restart"),
        ("ab", launch_one_node_again, "restart"),
        ("ab", restart, "operator"),
        ("ab", roll_back_between_attempts, "operator"),
        ("ab", launch_again, "launch"),
        ("abc", launch_again, "launch"),
    ],
)
def test_a_launch_lasts_while_any_of_its_members_does(nodes, event, origin):
    run = running(nodes, 2)
    launch_id, revision_id = run.roster.launch_id, run.roster.revision_id
    event(run)
    assert run.start(LEASE)
    assert (run.roster.launch_id != launch_id) == (origin == "launch")
    assert (run.roster.revision_id == revision_id) == (origin == "restart")


@pytest.mark.parametrize(
    ("problems", "expected"),
    [
        ({"a": "", "b": "", "c": "it is hung"}, ""),
        ({"a": "", "b": "it is hung", "c": ""}, "on node b, it is hung"),
    ],
    ids=["spare", "member"],
)
def test_all_members_use_the_cache_or_none(problems, expected):
    run = running("abc", 2)
    for node, problem in problems.items():
        run.report(node, run.reports[node].state, cache_problem=problem)
    assert run.fail("a") == "ab"
    assert run.roster.cache.problem == expected
