"""Public import path of the device mesh types, which are defined in `baftd.checkpoint.sharding.mesh`."""

from baftd.checkpoint.sharding.mesh import DEFAULT_ORDER, Mesh, ParallelDescription

__all__ = ["DEFAULT_ORDER", "Mesh", "ParallelDescription"]
