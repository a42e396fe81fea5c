"""Update one row of a table per step, beside a frozen array. The variant "diverging" turns NaN in step 6."""

import hashlib

import numpy as np
from recording import Recording

import baft_client

run = Recording()
table = (np.arange(256 * 128, dtype=np.float32) % 251).reshape(256, 128)
arrays = {"table": table, "frozen": np.arange(1000, dtype=np.int32) % 7, "gain": np.ones(2, np.float32)}


def state():
    return {name: hashlib.sha256(array).hexdigest() for name, array in arrays.items()}


with baft_client.attach_arrays("golden", arrays) as ckpt:
    start = ckpt.resume()
    run.record(start, state())
    for step in range(start + 1, run.args.steps + 1):
        with ckpt.update():
            table[17 * step] += step
            arrays["gain"] += np.nan if (run.args.variant, step) == ("diverging", 6) else 0.5
        ckpt.step()
        if step in run.args.save:
            ckpt.save()
        run.record(step, state())
