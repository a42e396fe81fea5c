"""The price of a replication round, from CPU time and from step times."""

from __future__ import annotations

import pytest

from baftd.inspection.node_loss import node_loss_line
from baftd.scheduling.cost.replication import replication_spacing
from baftd.scheduling.cost.rounds import ReplicationCostEstimator
from baftd.wire.messages import NodeLossStatus


@pytest.mark.parametrize(("cpu", "scarcity", "spacing"), [(0.3, 0.0, 0.75), (0.3, 1.0, 30.0), (30.0, 1.0, 300.0)])
def test_first_round_is_priced_by_its_cpu_time(cpu: float, scarcity: float, spacing: float) -> None:
    estimator = ReplicationCostEstimator()
    estimator.start_round(100.0, 5.0)
    estimator.add_cpu(101.0, 5.2)
    estimator.add_cpu(131.0, 5.0 + cpu)
    estimator.update(on_device=False, scarcity=scarcity)
    assert replication_spacing(estimator.round_cost(131.0).value, 0.008, 0.004) == pytest.approx(spacing, rel=0.01)


def test_rounds_that_allocate_buffers_are_forgotten() -> None:
    estimator = ReplicationCostEstimator()
    for start, seconds in ((0.0, 5.0), (10.0, 5.0), (20.0, 1.0)):
        assert not estimator.is_warm
        estimator.start_round(start, 0.0)
        estimator.end_round(start + seconds, 0.1 * seconds**2)
    estimator.update(on_device=False, scarcity=0.0)
    assert (estimator.is_warm, estimator.round_cost().value) == (True, pytest.approx(0.001, rel=0.01))


def test_pauses_reveal_a_cost_that_uses_no_cpu() -> None:
    estimator, now, step, pauses = ReplicationCostEstimator(), 0.0, 0, 0
    for _ in range(50):
        estimator.start_round(now, 0.0)
        for _ in range(10):
            estimator.add(step := step + 1, now, 1.1, copied=True)
            now += 1.1
        estimator.end_round(now, 0.0)
        for _ in range(round(estimator.probe_spacing(1.0)) - 11):
            estimator.add(step := step + 1, now, 1.0, copied=True)
            now, pauses = now + 1.0, pauses + 1
    estimator.update(on_device=False)
    assert estimator.slowdown.value == pytest.approx(0.1 / 1.1)
    assert pauses == 10


def test_status_shows_how_high_the_cost_of_a_loss_rises() -> None:
    estimator = ReplicationCostEstimator()
    estimator.start_round(0.0)
    estimator.end_round(12.0)
    estimator.start_round(40.0)
    loss = NodeLossStatus(
        3, 7, "peer", replication_seconds=estimator.round_seconds(), replication_period=estimator.period()
    )
    assert node_loss_line(loss).endswith("takes 12 s and starts every 40 s, so the cost rises to 52 s or more")
