"""Pause the cyclic garbage collector while code creates many objects that all survive.

Allocations trigger collections, and each full one visits every object of the process. That takes 0.2 s once PyTorch is
imported, and describing 10,000 tensors would trigger three that free nothing.
"""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager

__all__ = ["collector_paused"]


@contextmanager
def collector_paused() -> Iterator[None]:
    """Pause the collector of the whole process. The block must not fork or loop on user code. Also a decorator."""
    if not gc.isenabled():
        yield
        return
    gc.disable()
    try:
        yield
    finally:
        gc.enable()
