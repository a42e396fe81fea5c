"""Re-export of `baftd.inspection.locations`."""

from baftd.inspection.locations import CheckpointLocations

__all__ = ["CheckpointLocations"]
