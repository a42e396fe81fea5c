"""A trainer of which one rank prints a text and aborts, in attempt number `last_attempt`."""

import json
import os
import resource
import sys
import time

import numpy as np

import baft_client
from tests.support import slow_imports  # noqa: F401

if os.environ.get("MS_ROLE") == "MS_SCHED":
    sys.exit()
options = json.loads(os.environ["ABORTING_JOB"])
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
rank = int(os.environ.get("RANK") or os.environ.get("MS_NODE_ID", 0))
os.environ["BAFTD_INCARNATION"] = os.environ["BAFT_RESTART_COUNT"].zfill(32)
world = options.get("world", 1)
is_last_attempt = int(os.environ["BAFT_RESTART_COUNT"]) == options.get("last_attempt", 0)

with baft_client.attach_arrays("demo", {"w": np.zeros(4)}, rank=rank, world=world) as ckpt:
    ckpt.resume()
    os.write(2, options.get("survived", "").encode())
    for _ in range(10):
        time.sleep(0.1)
        ckpt.step()
    if not is_last_attempt:
        raise SystemExit(1)
    if rank == world - 1:
        if "other_node" in options:
            with open(options["shared_file"], "a") as file:
                file.write(options["other_node"])
        os.write(2, options.get("text", "").encode())
        os.abort()
    time.sleep(100)
