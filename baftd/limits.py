"""Limits on numbers, and on the files that users give to baftd."""

from __future__ import annotations

from typing import NamedTuple

__all__ = ["LARGEST"]

LARGEST = (1 << 53) - 1
"""The largest integer that baftd sends or stores. JSON readers that use doubles round larger values (RFC 8259)."""


class FileLimit(NamedTuple):
    """The maximum size of one kind of file."""

    kind: str
    nbytes: int


SETTINGS_FILE = FileLimit("a settings file", 1 << 20)
CREDENTIALS_FILE = FileLimit("a file of passwords, keys or certificates", 64 << 20)
LAYOUT_FILE = FileLimit("a layout, strategy or JSON file", 256 << 20)
DCP_METADATA_FILE = FileLimit("the metadata of a DCP directory", 2 << 30)

MAX_VALUE_LENGTH = 1 << 16
"""Characters in the value of a setting."""
MAX_TOKEN_LENGTH = 1024
"""Characters in a number."""
MAX_NESTING = 32
"""Levels of TOML and JSON."""
MAX_PICKLE_NESTING = 100
MAX_PICKLE_REPEATS = 1 << 24
"""Values that a pickle may repeat by reference, in addition to four for each of its bytes."""
MAX_DIMENSIONS = 64
"""Dimensions of a tensor, and axes of a mesh."""
MAX_TENSORS = 4_000_000
"""Tensors in a layout file, including optimizer states and each rank's copy of a private tensor."""
MAX_RANGES = 1 << 23
"""Ranges in the distinct shardings of a layout file. Replicas of a range count once."""
