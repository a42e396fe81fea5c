"""Jobs of the samples as the MindSpore adapter saves them: in each rank's image what MindSpore itself cut for it."""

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


def wholes(job: Sample) -> dict[str, Array]:
    """A value for each parameter of the network, the same for all jobs that have it."""
    names = sorted(name for name in job.shapes if not name.startswith("accu_grads."))
    return {name: np.random.default_rng([*name.encode()]).random(job.shapes[name], dtype=np.float32) for name in names}


def boxes(job: Sample) -> Slices:
    """The block of each rank by parameter, as MindSpore's own functions cut it. They cannot do that with an embedding
    that is cut by hand: its rows stand in the README of the samples."""
    found = {name: job.load[name] for name in wholes(job) if name in job.load}
    for name in wholes(job).keys() - found.keys():
        starts = (0, 4, 14, 26, 32)
        found[name] = {rank: ((starts[rank], starts[rank + 1]), (0, 16)) for rank in range(4)}
    return found


def held(job: Sample, values: Mapping[str, Array], rank: int) -> dict[str, Array]:
    """What MindSpore's own functions cut for a rank."""
    return {
        name: values[name][tuple(slice(*side) for side in of_rank[rank])]
        for name, of_rank in boxes(job).items()
        if rank in of_rank
    }


def save_job(tier: DirectoryTier, shm: Path, job: Sample, *, strategy: bool = True, step: int = 7) -> DurableCheckpoint:
    """Save it as job gpt, with a parameter beside those of the strategy that each rank has for itself."""
    values, cut = wholes(job), boxes(job)
    cuts = cuts_from_strategy_files(job.files, job.world, job.stages, job.shapes, sources=job.sources)
    slots = []
    for rank in range(job.world):
        parts = held(job, values, rank)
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
    """(type, shape, bytes) of each parameter of a checkpoint file, by our own reader, its CRC checked."""
    with opened_checkpoints([path]) as (file,):
        file.check()
        found = {}
        for one in file.parameters.values():
            data = memoryview(bytearray(one.nbytes))
            file.fill(one, 0, data)
            found[one.name] = one.dtype, one.shape, bytes(data)
        return found
