"""A NumPy loop for `baftd check`. The arguments name its quirks."""

import os
import random
import sys
import time
from pathlib import Path

import numpy as np

import baft_client
from baftd.settings import Settings

quirks = dict(word.partition("=")[::2] for word in sys.argv[1:])
rank = int(os.environ.get("RANK", "0"))
weights, rng = np.zeros(64), np.random.default_rng(rank)
if "unseeded" in quirks:
    weights += np.random.rand(64) + random.random()
average = np.zeros(64)
position = {"batch": 0}
settings = Settings(run_dir=Path(quirks["run_dir"]), shm_dir=Path(quirks["shm_dir"])) if "run_dir" in quirks else None


def load(extra: dict) -> None:
    if "fails_to_load" in quirks:
        raise ValueError("cannot load this")
    rng.bit_generator.state = extra["rng"]
    if quirks.get("forgets_position") != str(rank):
        position.update(extra["data"])


if "warm_up" in quirks:
    with baft_client.attach_arrays("warm-up", {"w": weights}) as ckpt:
        for _ in range(ckpt.resume(), 2):
            ckpt.step()

with baft_client.attach_arrays(
    "arrays",
    {"weights": weights},
    extra=lambda: {"rng": rng.bit_generator.state, "data": dict(position), "clock": time.time()},
    load_extra=load,
    settings=settings,
) as ckpt:
    for step in range(ckpt.resume(fresh="fresh" in quirks), int(quirks.get("steps", 1000))):
        if quirks.get("fails_at") == str(step):
            sys.exit("out of \x1b[31mluck")
        if quirks.get("hangs_at") == str(step):
            print("hanging", flush=True)
            time.sleep(600)
        position["batch"] += 1
        with ckpt.update():
            weights += rng.normal(size=64) * position["batch"]
            if step >= int(quirks.get("noisy_from", 1 << 30)):
                weights += np.random.default_rng().normal()
        if "forgets_average" in quirks:
            average = 0.9 * average + 0.1 * weights
        ckpt.step()
        if "saves" in quirks:
            ckpt.save(pin="best")
print("after training")
