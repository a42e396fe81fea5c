"""Load a checkpoint of the script's own before `resume()`. It is of step 1 at first, and of step 6 after that run."""

import numpy as np
from recording import Recording

import baft_client

run = Recording()
own_step = 1 if run.args.hold else 6
weights = np.full(4, 100 * own_step, np.float32)

with baft_client.attach_arrays("golden", {"w": weights}) as ckpt:
    start = ckpt.resume(initial_step=own_step)
    run.record(start, {"w": weights.tolist()})
    for step in range(start + 1, run.args.steps + 1):
        with ckpt.update():
            weights += step
        ckpt.step()
        if step in run.args.save:
            ckpt.save()
        run.record(step, {"w": weights.tolist()})
