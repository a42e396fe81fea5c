"""The time that one daemon needs for an exchange with many others. Timeouts that grow with the cluster add it."""

from __future__ import annotations

_ROUND_SECONDS_PER_NODE = 0.001
_ADMISSION_SECONDS_PER_NODE = 0.015
"""A handshake and a first request take a leader about 5 ms. It may have only a part of a core for them."""
_MAX_ADMISSION_SECONDS = 30.0


def round_seconds(nodes: int) -> float:
    """Return the time for asking so many nodes a small question over open connections."""
    return _ROUND_SECONDS_PER_NODE * nodes


def admission_seconds(nodes: float) -> float:
    """Return the time for which a request may wait if so many nodes connect to one daemon at once."""
    return min(_ADMISSION_SECONDS_PER_NODE * nodes, _MAX_ADMISSION_SECONDS)
