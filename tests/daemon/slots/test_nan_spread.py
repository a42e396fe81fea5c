"""A first checkpoint has diverged if NaN has spread through it. Masks and placeholders are no evidence."""

from dataclasses import replace

import numpy as np
import pytest

from baftd.checkpoint.serialization.shard import TensorEntry, map_shard
from baftd.daemon.slots.nonfinite import NanSpread, float_regions, sample_regions, scan
from baftd.memory.slot_file import SlotFile

FINITE, NAN, INF = (np.full(16, value, np.float32) for value in (1, np.nan, np.inf))
GAPS, MASKED = np.append(FINITE, NAN), np.append(FINITE, -INF)
FROZEN = {f"model.{index}.weight": FINITE for index in range(5)}
DIVERGED = {
    "one array": {"theta": -NAN},
    "sampled": {"theta": np.tile(NAN, 1 << 14)},
    "beside constants": {"w": NAN, "inputs": FINITE, "targets": FINITE, "mask": MASKED},
    "sgd": {"model.embedding.weight": FINITE, "model.head.weight": GAPS, "model.head.bias": NAN},
    "adapter": FROZEN | {"model.lora.weight": NAN, "optim.0.lora.weight.exp_avg": NAN, "optim.0.lora.step": FINITE[0]},
    "mindspore adapter": FROZEN | {"lora_a": NAN, "moment1.lora_a": NAN, "moment2.lora_a": NAN},
    "jax": {"params.Embed_0.embedding": NAN, "batch_stats.mean": FINITE, "batch_stats.var": FINITE},
}
HEALTHY = {
    "masks and observers": {"attention.bias": -INF, "min_val": INF, "max_val": -INF},
    "placeholders": {"theta": FINITE, "losses": NAN, "scores": NAN, "best": NAN[0]},
    "masked weights": {"w": MASKED, "losses": NAN},
    "missing values": {"table": GAPS},
    "unused layer": FROZEN | {"model.unused.weight": NAN, "model.unused.bias": NAN},
    "optimizer sentinel": {"params.kernel": FINITE, "opt_state.0.best": NAN[0]},
}


def has_spread(directory, arrays, share=None):
    held = tuple(TensorEntry(name, "F32", array.shape, array.nbytes) for name, array in arrays.items())
    entries = [entry for entry in held if entry.name in (share or arrays)]
    layout = map_shard(entries, [entry.name for entry in entries], 4096)
    layout = replace(layout, plan=b"plan", held=held) if share else layout
    with SlotFile.create(directory / "slot", 2 << 20) as slot:
        for place in layout.placements:
            slot.pwrite(arrays[place.entry.name].tobytes(), place.offset)
        samples = sample_regions(float_regions(layout))
        return bool(NanSpread(layout, samples).find(slot, scan(slot, samples)))


@pytest.mark.parametrize("state", DIVERGED | HEALTHY)
def test_verdict(shm_path, state):
    assert has_spread(shm_path, (DIVERGED | HEALTHY)[state]) == (state in DIVERGED)


@pytest.mark.parametrize(
    ("arrays", "share", "expected"),
    [
        (HEALTHY["unused layer"], ["model.unused.weight"], False),
        (HEALTHY["placeholders"], ["losses", "scores"], False),
        (DIVERGED["sgd"], ["model.head.weight", "model.head.bias"], True),
    ],
)
def test_deduplicated_share(shm_path, arrays, share, expected):
    assert has_spread(shm_path, arrays, share) == expected
