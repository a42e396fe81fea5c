"""Update NumPy arrays of several dtypes, with an RNG and nested values as extra state."""

import hashlib

import numpy as np
from recording import Recording

import baft_client

run = Recording()
arrays = {"w": np.zeros((2, 3), np.float32), "counts": np.zeros(3, np.int64), "phase": np.zeros(2, np.complex64)}
rng = np.random.PCG64(1 + run.rank)
notes = {}
# The table is large enough for deduplication to split it between the ranks.
replicated = {"table": np.zeros((256, 256), np.int32)} if run.args.variant == "replicated" else {}
parts = {name: baft_client.Part(shape=(256, 256), ranges=((0, 256), (0, 256))) for name in replicated}


def load_extra(saved):
    rng.state = saved["rng"]
    notes.update(saved["notes"])


def state():
    digests = {name: hashlib.sha256(array).hexdigest() for name, array in replicated.items()}
    return {**digests, **{name: array.tobytes().hex() for name, array in arrays.items()}, "notes": repr(notes)}


with baft_client.attach_arrays(
    "golden", arrays | replicated, parts=parts, extra=lambda: {"rng": rng.state, "notes": notes}, load_extra=load_extra
) as ckpt:
    start = ckpt.resume()
    run.record(start, state())
    for step in range(start + 1, run.args.steps + 1):
        with ckpt.update():
            for array in arrays.values():
                array += (rng.random_raw(array.shape) % 100).astype(array.dtype)
            for array in replicated.values():
                array += np.arange(256, dtype=np.int32)[:, None]
            arrays["w"] += 0.5 if run.args.variant == "branch" else 0.25
        notes.update(best=(step, 0.5), raw=b"\xff", seen={step})
        ckpt.step()
        if step in run.args.save:
            ckpt.save()
        if step == run.args.steps and run.args.hold:
            ckpt.fence()
        run.record(step, state())
