"""Names from release 0.2.0, kept for compatibility."""

from baftd.pipeline._cost.job import JobCostEstimator

__all__ = ["JobCostEstimator"]
