"""Save GPT-2 and its AdamW state with `dcp.async_save`, and print the seconds that each call blocked, by backend.

The argument is a JSON object: rounds, directory and tiny.
"""

from __future__ import annotations

import json
import random
import shutil
import sys
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed.checkpoint as dcp
from framework_stall import load_model
from torch.distributed.checkpoint.staging import DefaultStager, StagingOptions
from torch.distributed.checkpoint.state_dict import get_state_dict

from baft_torch.integrations.dcp import CheckpointStore

WARM_UP = 5
"""Rounds that are discarded, because they allocate staging buffers and slots."""


def main() -> None:
    """Let the backends take turns in random order. Each save completes before the next begins."""
    spec = json.loads(sys.argv[1])
    model = load_model(tiny=spec["tiny"])
    weights, moments = get_state_dict(model, torch.optim.AdamW(model.parameters()))
    state = {"model": weights, "optimizer": moments}
    path = Path(spec["directory"], "checkpoint")
    stager = DefaultStager(
        StagingOptions(
            use_pinned_memory=False, use_shared_memory=False, use_async_staging=False, use_non_blocking_copy=False
        )
    )
    rng = random.Random(1)
    stalls: dict[str, list[float]] = {"file_system": [], "baftd": []}

    def options(backend: str, step: int) -> dict[str, Any]:
        if backend == "baftd":
            return {"storage_writer": store.writer(step)}
        return {"checkpoint_id": path, "async_stager": stager}

    with CheckpointStore("dcp") as store:
        for step in range(1, WARM_UP + spec["rounds"] + 1):
            for backend in rng.sample(sorted(stalls), len(stalls)):
                began = time.perf_counter()
                future = dcp.async_save(state, no_dist=True, **options(backend, step))
                if step > WARM_UP:
                    stalls[backend].append(time.perf_counter() - began)
                future.result(300)
                if backend != "baftd":
                    shutil.rmtree(path)
    print(json.dumps(stalls))


if __name__ == "__main__":
    main()
