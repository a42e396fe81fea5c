"""The largest integer that baftd sends or stores.

The limit is 2**53 - 1, because JSON readers that use doubles round larger values (RFC 8259, section 6).
"""

from __future__ import annotations

__all__ = ["LARGEST"]

LARGEST = (1 << 53) - 1
