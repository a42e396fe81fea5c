"""Names from release 0.2.0, kept for compatibility."""

from baftd.pipeline._cost.slowdown import DEVICE_FACTORS as DEVICE_PRIOR
from baftd.pipeline._cost.slowdown import SlowdownEstimator as DeviceCostEstimator

__all__ = ["DEVICE_PRIOR", "DeviceCostEstimator"]
