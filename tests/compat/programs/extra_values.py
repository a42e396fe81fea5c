"""A value for `extra` with containers, nested objects, and arrays so large that they become tensors of the shard."""

import hashlib
import random
from collections import Counter, deque

import numpy as np


class Average:
    def __init__(self, shadow):
        self.shadow = shadow

    def state_dict(self):
        return {"shadow": self.shadow}

    def load_state_dict(self, state):
        self.shadow = state["shadow"]


def create(tensor):
    """Return the initial value. `tensor` converts an array to the framework's type."""
    large = np.tile(np.arange(16, dtype=np.float32), 1 << 18)  # 16 MiB that compress well
    return {
        "averages": [Average([tensor(large), tensor(large[:2])])],
        "columns": large[: 1 << 13].reshape(64, -1).T,
        "rng": random.Random(1),
        "recent": deque(maxlen=3),
        "counts": Counter(),
    }


def update(values, *draws):
    amount, (average,) = values["rng"].randrange(1, 9), values["averages"]
    average.shadow = [each + amount for each in average.shadow]
    values["columns"] = values["columns"] - amount
    values["recent"].append(draws)
    values["counts"][amount] += 1


def describe(values):
    described = {"recent": repr(values["recent"]), "counts": repr(values["counts"])}
    for index, value in enumerate([values["columns"], *values["averages"][0].shadow]):
        array = np.asarray(value)
        digest = hashlib.sha256(array.tobytes()).hexdigest()
        described[f"array {index}"] = f"numpy={isinstance(value, np.ndarray)} {array.dtype} {array.shape} {digest}"
    return described
