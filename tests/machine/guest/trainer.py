"""A trainer that does what its test sends to stdin, so that no scenario depends on the machine's speed.

Usage: trainer MIB RANK WORLD
"""

from __future__ import annotations

import ctypes
import json
import mmap
import os
import sys

import numpy as np
import xxhash

from baft_client import attach_arrays
from baftd.errors import BaftError

JOB = "demo"
MIB = 1 << 20
REPLY_PREFIX = "reply: "


def tag(step: int, rank: int) -> int:
    """Return the upper four bytes of every element of the state. The lower four are the element's index."""
    return 0x5ABA0000 + (rank << 16) + step


def state_at(step: int, mib: int, rank: int) -> np.ndarray:
    """Return the state of an uninterrupted run."""
    first = tag(step, rank) << 32
    return np.arange(first, first + mib * MIB // 8, dtype=np.uint64)


class Commands:
    def __init__(self, mib: int, rank: int, world: int) -> None:
        self._state = state_at(0, mib, rank)
        self._checkpointer = attach_arrays(JOB, {"state": self._state}, rank=rank, world=world)
        self._step = 0
        self._locked: list[np.memmap] = []

    def resume(self) -> tuple[int, int]:
        self._step = self._checkpointer.resume()
        return self._step, xxhash.xxh64_intdigest(self._state)

    def step(self) -> int:
        with self._checkpointer.update():
            self._state += np.uint64(1 << 32)
        self._checkpointer.step()
        self._step += 1
        return self._step

    def save(self, tier: str) -> int | str:
        """Return the saved step, or the error."""
        try:
            return self._checkpointer.save(durable=tier == "durable").step
        except BaftError as error:
            return f"{type(error).__name__}: {error}"

    def evaluate(self, mib: int) -> None:
        """Use more memory for a moment."""
        mmap.mmap(-1, mib * MIB, flags=mmap.MAP_PRIVATE | mmap.MAP_POPULATE).close()

    def read(self, path: str) -> None:
        """Read a file through the page cache."""
        with open(path, "rb") as source, open(os.devnull, "wb") as sink:
            os.sendfile(sink.fileno(), source.fileno(), 0, os.path.getsize(path))

    def lock(self, path: str) -> None:
        """Lock a file in the page cache."""
        pages = np.memmap(path, mode="r")
        if ctypes.CDLL(None, use_errno=True).mlock(ctypes.c_void_p(pages.ctypes.data), ctypes.c_size_t(pages.nbytes)):
            raise OSError(ctypes.get_errno(), "mlock failed")
        self._locked.append(pages)


def main() -> int:
    commands = Commands(*map(int, sys.argv[1:]))
    for line in sys.stdin:
        name, *arguments = json.loads(line)
        result = getattr(commands, name)(*arguments)
        os.write(sys.stdout.fileno(), f"{REPLY_PREFIX}{json.dumps(result)}\n".encode())
    return 0
