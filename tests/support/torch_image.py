"""An in-memory shard, captured from a training state as a session would, for tests without a daemon."""

from __future__ import annotations

import ctypes
from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np
import numpy.typing as npt

from baft_torch._state.training_state import TrainingState
from baftd.checkpoint.serialization.shard import TensorEntry, check_entries
from baftd.checkpoint.serialization.state_tree import decode, encode
from baftd.errors import ModelMismatch


class MemoryImage:
    """The shard interface that `baft_torch._restore.resume.load_tensors` uses."""

    def __init__(self, entries: Mapping[str, TensorEntry], data: Mapping[str, bytes], small: Any) -> None:
        self.entries = entries
        self.data = data
        self.small = small

    def copy_all(self, copies: Iterable[tuple[str, int, int]]) -> None:
        """Copy the bytes of each (name, address, nbytes)."""
        for name, address, nbytes in copies:
            if nbytes != len(self.data[name]):
                raise ModelMismatch(f"{name}: {nbytes} bytes wanted, {len(self.data[name])} saved")
            ctypes.memmove(address, self.data[name], nbytes)

    def array(self, name: str) -> npt.NDArray[np.uint8]:
        """Return a new copy of a tensor's bytes."""
        return np.frombuffer(self.data[name], dtype=np.uint8).copy()


def snapshot(state: TrainingState, **small: Any) -> MemoryImage:
    """Copy all tensors now, and round-trip the auxiliary state through its encoding."""
    sources = state.refresh()
    stored = check_entries([source.entry for source in sources])
    data = {
        name: ctypes.string_at(source.address, source.entry.nbytes) if source.entry.nbytes else b""
        for name, source in zip(stored, sources, strict=True)
    }
    entries = {name: source.entry for name, source in zip(stored, sources, strict=True)}
    return MemoryImage(entries, data, decode(encode({**state.aux_state(), **small})))
