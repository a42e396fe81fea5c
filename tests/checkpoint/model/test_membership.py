"""Reporting mismatched settings among live nodes."""

from __future__ import annotations

from baftd.checkpoint.model.membership import NodeInfo, NodeLease, describe_settings_mismatch


def lease(name: str, policy: str, *, alive: bool = True) -> NodeLease:
    return NodeLease(NodeInfo(name, "0" * 32, policy=policy), alive, 0.0)


def test_a_mismatch_lists_the_live_nodes_with_other_settings() -> None:
    many = [lease(f"n{i}", "interval 1 step") for i in range(6)]
    assert describe_settings_mismatch("n0", many) == ""
    assert (
        describe_settings_mismatch("n0", [*many, lease("gone", "interval 2 steps", alive=False), lease("old", "")])
        == ""
    )
    other = [*many, lease("x", "interval 2 steps")]
    assert (
        describe_settings_mismatch("n0", other) == "n0 has interval 1 step, but other nodes have interval 2 steps on x."
    )
    assert describe_settings_mismatch("x", other) == (
        "x has interval 2 steps, but other nodes have interval 1 step on n0, n1, n2, n3 and 2 more."
    )
    assert describe_settings_mismatch("unknown", other) == ""


def test_a_mismatch_lists_only_the_settings_that_differ() -> None:
    nodes = [
        lease("a", "interval auto, redundancy parity, bulk_tls false"),
        lease("b", "interval auto, redundancy peer, bulk_tls false"),
        lease("c", "interval auto, redundancy parity, bulk_tls true"),
    ]
    assert describe_settings_mismatch("a", nodes) == (
        "a has redundancy parity, bulk_tls false, but other nodes have redundancy peer, bulk_tls false on b; "
        "redundancy parity, bulk_tls true on c."
    )
    assert (
        describe_settings_mismatch("a", nodes[:2])
        == "a has redundancy parity, but other nodes have redundancy peer on b."
    )
