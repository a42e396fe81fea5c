"""One rank of a scaled-down job with replicated weights and a sharded optimizer, which steps on command.

Consecutive ranks form pipeline stages. The ranks of a stage hold the same weights, and each holds a part of the stage's
optimizer state. The program prints one JSON line when it has resumed, and one after the step for each line of input.
A number on that line adds so many MiB to the auxiliary state, for which the rank needs larger slots.
"""

from __future__ import annotations

import json
import os
import sys
import zlib
from typing import Any

import numpy as np
import numpy.typing as npt

from baft_client.arrays import Part, attach_arrays

JOB = "sharded"
LAYERS = 4
ELEMENTS_PER_MIB = (1 << 20) // 4


def parts_of(rank: int, world: int, *, stages: int, weight_mib: int, moment_mib: int) -> dict[str, Part]:
    """Return the ranges of the float32 tensors that a rank holds. The sizes are those on one rank."""
    replicas = world // stages
    stage, index = divmod(rank, replicas)
    weight, moment = weight_mib * ELEMENTS_PER_MIB // LAYERS, moment_mib * ELEMENTS_PER_MIB
    parts = {f"stage{stage}.weight{layer}": Part((weight,), ((0, weight),)) for layer in range(LAYERS)}
    if moment:
        parts[f"stage{stage}.moment"] = Part((moment * replicas,), ((moment * index, moment * (index + 1)),))
    return parts


def state_at(step: int, parts: dict[str, Part]) -> dict[str, npt.NDArray[Any]]:
    """Return the state after `step` steps. Every chunk of every tensor is distinct and changes at each step."""
    return {
        name: np.arange(*part.ranges[0], dtype=np.uint32) + np.uint32(zlib.crc32(name.encode()) // 2 + step)
        for name, part in parts.items()
    }


def main() -> int:
    """Train with the sizes in the JSON argument until the input ends."""
    options = json.loads(sys.argv[1])
    reshard = options.pop("reshard", False)
    parts = parts_of(int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"]), **options)
    arrays = state_at(0, parts)
    extra: dict[str, bytes] = {}
    ckpt = attach_arrays(JOB, arrays, parts=parts, extra=lambda: extra, load_extra=extra.update)
    step = ckpt.resume(reshard=reshard)
    wrong = [name for name, expected in state_at(step, parts).items() if not np.array_equal(arrays[name], expected)]
    print(json.dumps({"step": step, "wrong": wrong}), flush=True)
    while line := sys.stdin.readline():
        if line.strip():
            extra["late"] = os.urandom(int(line) << 20)
        with ckpt.update():
            for array in arrays.values():
                array += 1
        ckpt.step()
        ckpt.fence()
        ckpt.session.settle(0.5)
        step += 1
        print(json.dumps({"step": step, "committed": ckpt.counters.committed_memory}), flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
