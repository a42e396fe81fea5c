"""Train until killed, in lockstep with the other ranks and without ever waiting for the daemon.

The program uses only the API of release 0.1.0, so that it runs with either client.
"""

import json
import os
import sys
import time

import numpy as np

import baft_client
import baftd

RESUMED, STEP = 0, 1
"""Columns of the progress file, which has one row per rank."""


def initial(rank, rows):
    table = np.random.default_rng(rank).random((rows, 64), dtype=np.float32)
    return {"table": table, "dense": np.zeros(1000), "shared": np.zeros((256, 256), np.int32)}


def update(state, step, rank):
    state["table"][step * 7 % len(state["table"])] += 1
    state["dense"] += rank + 1
    state["shared"] += 1


def main():
    options = json.loads(sys.argv[1])
    rank, world = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    progress = np.memmap(options["progress"], np.int64, "r+", shape=(world, 2))
    state, expected = initial(rank, options["rows"]), initial(rank, options["rows"])
    parts = {"shared": baft_client.Part(shape=(256, 256), ranges=((0, 256), (0, 256)))} if options["dedup"] else {}
    print(f"baftd {baftd.__version__}, pid {os.getpid()}", flush=True)
    with baft_client.attach_arrays("job", state, parts=parts) as ckpt:
        step = ckpt.resume(takeover=options["takeover"])
        for earlier in range(step):
            update(expected, earlier, rank)
        assert all(np.array_equal(state[name], expected[name]) for name in state), f"wrong state at step {step}"
        progress[rank] = step, step
        while step != options["exit_at"]:
            time.sleep(options["step_seconds"])
            with ckpt.update():
                update(state, step, rank)
            ckpt.step()
            step += 1
            progress[rank, STEP] = step
            while progress[:, STEP].min() < step or step == options["pause_at"]:
                time.sleep(0.02)
        os._exit(9)
