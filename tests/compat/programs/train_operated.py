"""Train under `baftd run`. Crash once after step 3, and with --hold go on until an operator ends the job."""

import time

import numpy as np
from recording import Recording

import baft_client

run = Recording()
until_stopped = run.args.hold
run.args.hold = False
weights = np.zeros(4, np.float32)

with baft_client.attach_arrays("golden", {"w": weights}) as ckpt:
    start = ckpt.resume()
    run.record(start, {"w": weights.tolist()})
    for step in range(start + 1, 5000 if until_stopped else run.args.steps + 1):
        with ckpt.update():
            weights += step
        time.sleep(0.05)
        ckpt.step()
        if step == 3:
            ckpt.save()
            raise RuntimeError("a failure in step 4")
        run.record(step, {"w": weights.tolist()})
