"""The durable tier that the settings name."""

from __future__ import annotations

import time
from collections.abc import Callable

from baftd.settings import Settings
from baftd.storage.base.interface import Tier
from baftd.storage.filesystem.tier import DirectoryTier
from baftd.storage.io.file_ops import FileOps

__all__ = ["open_tier"]


def open_tier(
    settings: Settings,
    place: str = "",
    *,
    node: str = "",
    cluster: bool = False,
    file_ops: FileOps | None = None,
    clock: Callable[[], float] = time.monotonic,
) -> Tier | None:
    """A directory or an object store; None where the durable tier is off.

    `place`: a directory or an address, instead of that of the settings. `node`: instead of the one there. `cluster`:
    daemons of other nodes write as well. `clock`: monotonic seconds. Raises `UsageError` where the library for object
    stores is missing.
    """
    node, place = node or settings.node, place or settings.durable_place
    if "://" in place:
        from baftd.storage.objectstore.tier import ObjectTier

        return ObjectTier(
            place,
            node=node,
            endpoint=settings.durable_endpoint,
            readback=settings.durable_readback,
            clock=clock,
            timeout=settings.durable_timeout,
            cluster=cluster,
        )
    if not place:
        return None
    return DirectoryTier(
        place,
        node=node,
        file_ops=file_ops,
        readback=settings.durable_readback,
        clock=clock,
        cluster=cluster,
    )
