"""Re-export the schedule dependency graph, which is defined in `baftd.pipeline.operations`."""

from baftd.pipeline.operations import KINDS, Links, link

__all__ = ["KINDS", "Links", "link"]
