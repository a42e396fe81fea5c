"""Save sample jobs as the MindSpore adapter would, giving each rank the shards that MindSpore computed for it."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from baftd.checkpoint.serialization import state_tree
from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.convert.mindspore.importer import opened_checkpoints
from baftd.formats.mindspore_layout import cuts_from_strategy_files
from baftd.formats.mindspore_saved import encode_cuts
from baftd.storage.base.interface import DurableCheckpoint
from baftd.storage.filesystem.tier import DirectoryTier
from tests.support.images import make_slot, save
from tests.support.mindspore_samples import Sample, Slices

Array = npt.NDArray[Any]


def global_tensors(job: Sample) -> dict[str, Array]:
    """Return a value for each parameter that depends only on its name and shape."""
    names = sorted(name for name in job.shapes if not name.startswith("accu_grads."))
    return {name: np.random.default_rng([*name.encode()]).random(job.shapes[name], dtype=np.float32) for name in names}


def boxes(job: Sample) -> Slices:
    """Return each rank's box by parameter, as computed by MindSpore's own functions.

    They do not support a manually split embedding, whose rows are listed in the samples' README.
    """
    found = {name: job.load[name] for name in global_tensors(job) if name in job.load}
    for name in global_tensors(job).keys() - found.keys():
        starts = (0, 4, 14, 26, 32)
        found[name] = {rank: ((starts[rank], starts[rank + 1]), (0, 16)) for rank in range(4)}
    return found


def local_shards(job: Sample, values: Mapping[str, Array], rank: int) -> dict[str, Array]:
    """Return a rank's shards of `values`."""
    return {
        name: values[name][tuple(slice(*side) for side in of_rank[rank])]
        for name, of_rank in boxes(job).items()
        if rank in of_rank
    }


def save_job(tier: DirectoryTier, shm: Path, job: Sample, *, strategy: bool = True, step: int = 7) -> DurableCheckpoint:
    """Save the sample as job "gpt", with one rank-local parameter in addition to those in the strategy."""
    values, cut = global_tensors(job), boxes(job)
    cuts = cuts_from_strategy_files(job.files, job.world, job.stages, job.shapes, sources=job.sources)
    slots = []
    for rank in range(job.world):
        parts = local_shards(job, values, rank)
        entries = [
            TensorEntry(name, "F32", part.shape, part.nbytes, "stable", values[name].shape, cut[name][rank])
            for name, part in parts.items()
        ]
        entries.append(TensorEntry("global_step", "I32", (1,), 4))
        contents = {name: np.ascontiguousarray(part).tobytes() for name, part in parts.items()}
        state = {"format": 1, "framework": "mindspore"}
        if strategy:
            state["strategy"] = encode_cuts(cuts.of(rank), job.stages)
        slots.append(
            make_slot(
                shm,
                step=step,
                rank=rank,
                world=job.world,
                entries=entries,
                contents={**contents, "global_step": np.int32(step).tobytes()},
                small=state_tree.encode(state),
            )
        )
    return save(tier, slots)


def read_back(path: Path) -> dict[str, tuple[str, tuple[int, ...], bytes]]:
    """Return (dtype, shape, bytes) of each parameter in a checkpoint file, using our reader and checking the CRC."""
    with opened_checkpoints([path]) as (file,):
        file.check()
        found = {}
        for one in file.parameters.values():
            data = memoryview(bytearray(one.nbytes))
            file.fill(one, 0, data)
            found[one.name] = one.dtype, one.shape, bytes(data)
        return found
