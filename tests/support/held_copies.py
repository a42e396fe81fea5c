"""Make every snapshot copy as late as possible, so that a write before the staging barrier always corrupts it."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

from baft_client.snapshot.shard_writer import ShardWriter
from baft_client.windows.tracker import Windows


@contextmanager
def held_copies() -> Iterator[None]:
    """Copy no stable host tensor until the barrier."""
    start_copy = ShardWriter.start_copy

    def start_held(writer: ShardWriter, snapshot: Any, **options: Any) -> None:
        start_copy(writer, snapshot, **(options | {"pace": 0}))

    with patch.object(ShardWriter, "start_copy", start_held), patch.object(Windows, "arm"):
        yield
