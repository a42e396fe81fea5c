"""Generate benchmark data. Imports nothing from baftd, so that a trainer can also run against another checkout."""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

__all__ = ["pattern"]


def pattern(nbytes: int) -> npt.NDArray[np.uint8]:
    """Return non-repeating bytes, so that no layer can compress or deduplicate them."""
    words = np.arange(-(-nbytes // 8), dtype=np.uint64)
    words *= np.uint64(0x9E3779B97F4A7C15)
    return words.view(np.uint8)[:nbytes]
