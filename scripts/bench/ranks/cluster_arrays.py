"""A training process of bench/cluster.py: arrays that are restored, and the same bytes copied by hand for comparison.

Run as `cluster_arrays.py JOB BYTES`. It does what the lines of its stdin say, and writes one JSON line after each.
"""

from __future__ import annotations

import json
import os
import sys
import time

import numpy as np
import numpy.typing as npt

from baft_client.arrays import ArrayCheckpointer, attach_arrays

PARTS = 8
"""Arrays a rank has."""
PIECE = 8 << 20
"""Bytes that a copy by hand reads at once."""

Arrays = dict[str, npt.NDArray[np.float64]]


def main() -> None:
    """Resume, then do as told until the end of the input. The slots stay."""
    job, nbytes, rank = sys.argv[1], int(sys.argv[2]), int(os.environ["RANK"])
    arrays = {f"layer{part}.weight": np.full(nbytes // PARTS // 8, float(rank)) for part in range(PARTS)}
    began = time.monotonic()
    ckpt = attach_arrays(job, arrays)
    asked = time.monotonic()
    step = ckpt.resume()
    say(began=began, asked=asked, resumed=time.monotonic(), step=step)
    wrong = [name for name, array in arrays.items() if not (array == rank + step).all()]
    if wrong:
        sys.exit(f"rank {rank} has resumed at step {step} with other bytes than it saved: {wrong}")
    for line in sys.stdin:
        word, _, path = line.strip().partition(" ")
        if word == "copy":
            say(seconds=copy(path, arrays))
        else:
            train(ckpt, arrays, durable=word == "save")
            say()
    ckpt.close()


def train(ckpt: ArrayCheckpointer, arrays: Arrays, *, durable: bool) -> None:
    """One step, until it is committed."""
    with ckpt.update():
        for array in arrays.values():
            array += 1
    ckpt.step()
    ckpt.save(durable=durable)


def copy(path: str, arrays: Arrays) -> float:
    """Seconds to read a file into the arrays, as the simplest program does; nothing is checked."""
    began = time.monotonic()
    with open(path, "rb", buffering=0) as file:
        for array in arrays.values():
            with memoryview(array).cast("B") as window:
                done = 0
                while done < len(window):
                    with window[done : done + PIECE] as piece:
                        done += file.readinto(piece) or sys.exit(f"{path} is shorter than the arrays")
    return time.monotonic() - began


def say(**fields: float) -> None:
    """One line of output."""
    print(json.dumps(fields), flush=True)


if __name__ == "__main__":
    main()
