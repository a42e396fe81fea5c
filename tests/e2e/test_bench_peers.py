"""scripts/bench/peers.py --quick measures replication, parity and their overhead, and prints a valid report."""

from __future__ import annotations

import pytest

from tests.support.bench import quick

pytestmark = pytest.mark.full


def test_quick_makes_parity_and_rebuilds_from_it() -> None:
    results = quick("peers", "--only", "xor", timeout=60)
    by_name = {figure["name"]: figure for figure in results["figures"]}
    assert {name: figure["goal"] for name, figure in by_name.items()} == {
        "xor_ratio": 0.7,
        "xor_rebuild_ratio": 0.7,
        "xor_gbps": None,
    }
    assert all(figure["value"] > 0 for figure in by_name.values())
    assert any("--quick" in note for note in results["notes"])


def test_quick_copies_between_daemons() -> None:
    results = quick("peers", "--only", "copies", timeout=60)
    assert {figure["name"]: figure["goal"] for figure in results["figures"]} == {"peer_ratio": 0.8}
    assert results["figures"][0]["value"] > 0


def test_quick_trains_with_copies_and_without() -> None:
    pytest.importorskip("torch")
    results = quick("peers", "--only", "overhead", timeout=90)
    goals = {figure["name"]: figure["goal"] for figure in results["figures"]}
    assert goals == {
        "overhead_with_peers_percent": 1.0,
        "overhead_of_snapshots_percent": None,
        "overhead_of_copies_percent": None,
        "interval_peers_steps": None,
    }
