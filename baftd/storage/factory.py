"""Create the durable tier from the settings."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from functools import partial
from math import inf

from baftd.settings import Settings
from baftd.settings.explicit import is_explicit
from baftd.storage.base.interface import Tier
from baftd.storage.filesystem.initialized import check_not_missing
from baftd.storage.filesystem.store_id import StoreGuard
from baftd.storage.filesystem.tier import DirectoryTier
from baftd.storage.io.file_ops import FileOps
from baftd.system.deadline import check_responsive

__all__ = ["open_tier"]

RESERVED_FRACTION = 0.05
MAX_RESERVED_BYTES = 10 * 10**9


def open_tier(
    settings: Settings,
    location: str = "",
    *,
    node: str = "",
    cluster: bool = False,
    guard: StoreGuard | None = None,
    file_ops: FileOps | None = None,
    clock: Callable[[], float] = time.monotonic,
) -> Tier | None:
    """Open the configured directory or object store, or return None if the durable tier is disabled.

    Args:
        location: A directory or URL that overrides the settings.
        node: A node name that overrides the settings.
        cluster: Whether daemons on other nodes write to the tier too.
        guard: See `DirectoryTier`.
        clock: Returns monotonic seconds.

    Raises:
        UsageError: The object store library is not installed.
        Degraded: The directory is hung, fails or is not mounted, and there is no `guard`.
    """
    node, location = node or settings.node, location or settings.durable_place
    if "://" in location:
        from baftd.storage.objectstore.tier import ObjectTier

        return ObjectTier(
            location,
            node=node,
            endpoint=settings.durable_endpoint,
            readback=settings.durable_readback,
            clock=clock,
            timeout=settings.durable_timeout if is_explicit(settings, "durable_timeout") else inf,
            cluster=cluster,
        )
    if not location:
        return None
    if guard is None:  # a daemon starts regardless, and reports it
        check_responsive("durable_dir", location)
        if location == settings.durable_place:
            check_not_missing(settings)
    is_default = location == str(settings.default_durable_dir)
    return DirectoryTier(
        location,
        node=node,
        file_ops=file_ops,
        readback=settings.durable_readback,
        clock=clock,
        cluster=cluster,
        guard=guard,
        reserve=partial(_reserved_bytes, location) if is_default else None,
    )


def _reserved_bytes(directory: str) -> int:
    """Return what the default tier leaves free. Nobody chose its disk, which a home directory or the system needs."""
    volume = os.statvfs(directory)
    return min(int(RESERVED_FRACTION * volume.f_blocks * volume.f_frsize), MAX_RESERVED_BYTES)
