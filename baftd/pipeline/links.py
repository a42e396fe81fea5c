"""Re-export the schedule dependency graph, which is defined in `baftd.pipeline.operations`."""

from baftd.pipeline.operations import KINDS, Links, _Ask, _Linker, _Message, _Over, _Run, _Send, link  # noqa: F401

__all__ = ["KINDS", "Links", "link"]
