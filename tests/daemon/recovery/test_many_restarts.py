"""Neither earlier restarts nor other nodes add much to what a node exchanges for a resume."""

from __future__ import annotations

import sys
from dataclasses import replace

import pytest

from baftd.checkpoint.model import history as history_module
from baftd.checkpoint.model.epoch_digests import BLOCK, digest_epochs, omit_known_epochs
from baftd.checkpoint.model.history import History
from scripts.bench._nodes_leader import make_epochs, measure_resume


def test_a_node_omits_only_what_the_leader_has_exactly() -> None:
    epochs = list(make_epochs(3 * BLOCK, 2))
    known = digest_epochs(epochs)
    assert omit_known_epochs(epochs, known) == ()
    assert omit_known_epochs(epochs, []) == tuple(epochs)
    newer = make_epochs(3 * BLOCK + 1, 2)
    assert omit_known_epochs(newer, known) == newer[-2:]
    epochs[BLOCK] = replace(epochs[BLOCK], has_committed=True)
    assert omit_known_epochs(epochs, known) == tuple(epochs[BLOCK - 1 : 2 * BLOCK - 1])


def count_replay_lines(epochs: int) -> int:
    records = [{"k": "epoch", **epoch.to_record()} for epoch in make_epochs(epochs, 2)]
    count = 0

    def trace(frame, event, argument):
        nonlocal count
        count += 1
        return trace if frame.f_code.co_filename == history_module.__file__ else None

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        assert len(History.replay(records).lineage) == epochs
    finally:
        sys.settrace(previous)
    return count


def test_a_history_is_replayed_in_linear_time() -> None:
    assert count_replay_lines(200) < 11 * count_replay_lines(20)


@pytest.mark.slow
def test_the_traffic_of_a_node_hardly_grows() -> None:
    first, later = measure_resume(2), measure_resume(12, epochs=1000)
    assert later.bytes_per_node < 1.2 * first.bytes_per_node
