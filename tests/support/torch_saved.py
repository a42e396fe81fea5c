"""Write durable checkpoints in the PyTorch adapter's format, without torch."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.checkpoint.serialization.state_tree import encode
from baftd.storage.filesystem.tier import DirectoryTier
from scripts.harness.daemon import RunDirs
from tests.support.images import make_slot, save

Part = tuple[TensorEntry, bytes]

WEIGHT = np.arange(24, dtype=np.float32).reshape(6, 4)
ADAMW = {"lr": 0.1, "betas": (0.9, 0.99), "eps": 1e-8, "amsgrad": False, "decoupled_weight_decay": True}


def local(name: str, array: npt.NDArray[np.float32], **fields: Any) -> Part:
    return TensorEntry(name, "F32", array.shape, array.nbytes, **fields), array.tobytes()


def half(name: str, array: npt.NDArray[np.float32], rank: int, **fields: Any) -> Part:
    """Return one of two ranks' rows of a matrix."""
    start, stop = rank * len(array) // 2, (rank + 1) * len(array) // 2
    ranges = ((start, stop), (0, array.shape[1]))
    return local(name, array[start:stop], global_shape=array.shape, ranges=ranges, **fields)


def save_ranks(dirs: RunDirs, ranks: Sequence[Sequence[Part]], *aux_states: Mapping[str, Any]) -> None:
    """Commit step 8 of the job "gpt". `aux_states` has the additions for each rank, or one for all."""
    additions = aux_states if len(aux_states) == len(ranks) else (aux_states or [{}]) * len(ranks)
    slots = [
        make_slot(
            dirs.base,
            rank=rank,
            world=len(ranks),
            entries=[entry for entry, _ in parts],
            contents={entry.name: data for entry, data in parts},
            small=encode({"format": 1, "optimizers": [], **addition}),
        )
        for rank, (parts, addition) in enumerate(zip(ranks, additions, strict=True))
    ]
    save(DirectoryTier(dirs.durable, node="n0"), slots)


def save_sharded_job(dirs: RunDirs, **aux_state: Any) -> None:
    """Commit a job of two ranks with a tied weight and an optimizer."""
    ranks = [
        [
            half("model.net.embed.weight", WEIGHT, rank, aliases=("model.net.head.weight",)),
            half("optim.0.net.embed.weight.exp_avg", -WEIGHT, rank),
            local("optim.0.net.embed.weight.step", np.array(8, np.float32)),
        ]
        for rank in range(2)
    ]
    optimizer = {"class": "AdamW", "params": [["net.embed.weight"]], "groups": [ADAMW]}
    save_ranks(dirs, ranks, {"optimizers": [optimizer], **aux_state})
