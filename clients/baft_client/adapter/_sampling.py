"""Sample the replicas that only their framework can read."""

from typing import Any

from baftd.checkpoint.serialization._fingerprints import SAMPLE_ROWS


def sample_elements(array: Any) -> Any:
    """Return evenly spaced elements of a NumPy-like array, about as many as a copy engine samples."""
    return array.reshape(-1)[:: max(1, (array.size - 1) // (SAMPLE_ROWS - 1))]
