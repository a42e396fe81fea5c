"""The public name of the estimator in `_cost/rounds.py`."""

from baftd.pipeline._cost.rounds import ReplicationCostEstimator

__all__ = ["ReplicationCostEstimator"]
