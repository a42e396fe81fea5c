"""A trainer for cluster.py that restores its arrays and, as a baseline, reads the same bytes from a file.

Run as `cluster_arrays.py JOB BYTES [sharded]`. It executes one command per line of stdin and replies with one JSON line
each. With `sharded`, BYTES is the size of the whole job's state, which is split by rows and resharded on resume.
"""

from __future__ import annotations

import json
import os
import sys
import time

import numpy as np
import numpy.typing as npt

from baft_client.arrays import ArrayCheckpointer, Part, attach_arrays
from baftd.memory.arena import ArenaRoot

NUM_ARRAYS = 8
"""Arrays per rank."""
READ_BYTES = 8 << 20
"""Read size of the baseline copy, in bytes."""

Arrays = dict[str, npt.NDArray[np.float64]]


def main() -> None:
    """Resume, then execute commands until the end of input. The slots are kept on exit."""
    job, nbytes, rank = sys.argv[1], int(sys.argv[2]), int(os.environ["RANK"])
    sharded, size = sys.argv[3:] == ["sharded"], nbytes // NUM_ARRAYS // 8
    world = int(os.environ["WORLD_SIZE"])
    start, stop = (size * rank // world, size * (rank + 1) // world) if sharded else (0, size)
    initial = 0 if sharded else rank
    arrays = {f"layer{part}.weight": np.full(stop - start, float(initial)) for part in range(NUM_ARRAYS)}
    parts = dict.fromkeys(arrays, Part((size,), ((start, stop),))) if sharded else None
    shm: list[int] = []
    began = time.monotonic()
    ckpt = attach_arrays(job, arrays, parts=parts, load_extra=lambda extra: shm.append(shm_usage()))
    asked = time.monotonic()
    step = ckpt.resume(reshard=sharded)
    emit(began=began, asked=asked, resumed=time.monotonic(), step=step, shm=sum(shm))
    wrong = [name for name, array in arrays.items() if not (array == initial + step).all()]
    if wrong:
        sys.exit(f"rank {rank} resumed from step {step} with wrong values in {wrong}")
    for line in sys.stdin:
        command, _, path = line.strip().partition(" ")
        if command == "copy":
            emit(seconds=copy(path, arrays))
        else:
            train(ckpt, arrays, durable=command == "save")
            emit()
    ckpt.close()


def shm_usage() -> int:
    """Return the bytes of shared memory that this node's daemon uses."""
    return ArenaRoot(os.environ["BAFTD_SHM_DIR"]).usage()


def train(ckpt: ArrayCheckpointer, arrays: Arrays, *, durable: bool) -> None:
    """Run one step and wait for its commit."""
    with ckpt.update():
        for array in arrays.values():
            array += 1
    ckpt.step()
    ckpt.save(durable=durable)


def copy(path: str, arrays: Arrays) -> float:
    """Time a plain, unverified read of a file into the arrays."""
    began = time.monotonic()
    with open(path, "rb", buffering=0) as file:
        for array in arrays.values():
            with memoryview(array).cast("B") as window:
                done = 0
                while done < len(window):
                    with window[done : done + READ_BYTES] as piece:
                        done += file.readinto(piece) or sys.exit(f"{path} is shorter than the arrays")
    return time.monotonic() - began


def emit(**fields: float) -> None:
    """Print one JSON line."""
    print(json.dumps(fields), flush=True)


if __name__ == "__main__":
    main()
