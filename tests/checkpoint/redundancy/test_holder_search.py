"""The order in which nodes are asked for replicas. tests/site/scenarios/racks.py runs it with real daemons."""

import pytest

from baftd.checkpoint.redundancy.holder_search import MAX_FULL_NODES, Exposure, HolderSearch
from baftd.checkpoint.redundancy.placement import HolderChoice
from baftd.checkpoint.redundancy.replica_budget import RETRY_SECONDS, Priority
from baftd.errors import NoRoom, Unreachable

OUTSIDE = ["far", "x", "y", "z"]


def run_search(exposure, failing=(), error=NoRoom, *, previous=(), is_resume=False, now=0):
    search = HolderSearch(
        HolderChoice(("far",), ("twin",), ("x", "y", "z")), exposure,
        copies=1, previous=previous, present=["twin", *OUTSIDE], outside=OUTSIDE, is_resume=is_resume, now=now,
    )  # fmt: skip
    return answer_all(search, failing, error, now)


def answer_all(search, failing, error, now):
    requests = []
    while batch := search.next_requests():
        requests += batch
        for request in batch:
            search.on_result(request.node, error("no") if request.node in failing else None, now)
    return requests


def test_a_full_cluster_is_not_searched_to_its_end():
    nodes = tuple(f"n{index}" for index in range(2048))
    search = HolderSearch(
        HolderChoice((), nodes[:1], nodes[1:]), Exposure(),
        copies=1, previous=(), present=set(nodes), outside=(), is_resume=False, now=0,
    )  # fmt: skip
    while requests := search.next_requests():
        assert requests[0].reserves
        search.on_result(requests[0].node, NoRoom("full"), 0)
    assert len(search.shortages) == MAX_FULL_NODES


@pytest.mark.parametrize("error", [NoRoom, Unreachable])
def test_the_twin_is_asked_after_two_substitutes_and_reserves_only_if_they_are_full(error):
    assert run_search(Exposure(), OUTSIDE, error) == [
        ("far", Priority.DISTANT, True),
        ("x", Priority.SUBSTITUTE, True),
        ("y", Priority.SUBSTITUTE, True),
        ("twin", Priority.BALANCED, error is NoRoom),
    ]


@pytest.mark.parametrize(
    ("is_resume", "now", "node"), [(False, 1, "twin"), (False, RETRY_SECONDS, "far"), (True, 1, "far")]
)
def test_a_holder_outside_the_failure_domain_is_retried_after_a_delay_or_a_resume(is_resume, now, node):
    exposure = Exposure()
    run_search(exposure, OUTSIDE, is_resume=is_resume)
    assert [request.node for request in run_search(exposure, previous=["twin"], now=now)] == [node]
    assert (exposure.refusal is None) == (node == "far")


def test_full_substitutes_are_asked_once_more_as_a_last_resort():
    assert [one.node for one in run_search(Exposure(), ["twin", *OUTSIDE])] == ["far", "x", "y", "twin", "z", "x", "y"]


@pytest.mark.parametrize(
    ("previous", "outside", "failing", "copies", "asked"),
    [
        ([], [], ["twin"], 1, ["twin"]),
        (["x"], [], ["x"], 1, ["x"]),
        ([], ["far"], ["far"], 1, ["far", "twin"]),
        (["x"], [], ["x"], 2, ["x", "twin", "other"]),
    ],
    ids=["planned", "stand-in", "other domain", "one of two"],
)
def test_a_retry_ends_when_it_has_found_its_own_link_still_faulty(previous, outside, failing, copies, asked):
    choice = HolderChoice(tuple(outside), ("twin", "other")[:copies], ("x", "y"))
    search = HolderSearch(
        choice, Exposure(), copies=copies, previous=previous, present=["twin", "other", *OUTSIDE], outside=outside,
        is_resume=False, now=0, is_retry=True,
    )  # fmt: skip
    assert [request.node for request in answer_all(search, failing, Unreachable, 0)] == asked
