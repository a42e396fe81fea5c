"""Update a pytree with every kind of leaf on two devices, with an iterator, a generator and a dict in `extra`."""

import random
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec
from recording import Recording

import baft_jax


class Moments(NamedTuple):
    count: jax.Array
    mean: jax.Array


class Batches:
    position = 0

    def get_state(self):
        return self.position.to_bytes(2, "little")

    def set_state(self, state):
        self.position = int.from_bytes(state, "little")


run = Recording()
jax.config.update("jax_num_cpu_devices", 2)
random.seed(1)
np.random.seed(1)
mesh = Mesh(np.array(jax.devices()), ("data",))
batches, rng, notes = Batches(), np.random.default_rng(1), {}
state = {
    "sharded": jax.device_put(np.zeros((4, 3), np.float32), NamedSharding(mesh, PartitionSpec("data"))),
    "replicated": [jax.device_put(np.zeros(3, np.float32), NamedSharding(mesh, PartitionSpec()))],
    "moments": Moments(jnp.asarray(0), jnp.zeros(3, jnp.bfloat16)),
    "key": jax.random.key(1),
    "host": np.zeros(2, np.int64),
    "python": (0, 1.0, "step 0", None),
}


def update(state, step):
    batches.position += 4
    noise = int(rng.integers(8)) + random.randrange(8) + np.random.randint(8)
    notes.update(best=jnp.float32(noise), seen=[*notes.get("seen", []), noise])
    return {
        "sharded": state["sharded"] + np.arange(12, dtype=np.float32).reshape(4, 3) * noise,
        "replicated": [state["replicated"][0] + batches.position],
        "moments": Moments(state["moments"].count + 1, state["moments"].mean + 0.5),
        "key": jax.random.fold_in(state["key"], step),
        "host": state["host"] + noise,
        "python": (step, state["python"][1] / 2, f"step {step}", None),
    }


def describe(leaf):
    if not isinstance(leaf, jax.Array):
        return f"{type(leaf).__name__} {np.asarray(leaf).tolist()}"
    if jnp.issubdtype(leaf.dtype, jax.dtypes.prng_key):
        return f"key {jax.random.key_data(leaf).tolist()}"
    return f"{leaf.dtype} weak={leaf.weak_type} {[shard.data.tolist() for shard in leaf.addressable_shards]}"


def record(step):
    leaves = {jax.tree_util.keystr(path): describe(leaf) for path, leaf in jax.tree.leaves_with_path(state)}
    extra = {"position": batches.position, "best": float(notes.get("best", 0)), "seen": notes.get("seen", [])}
    run.record(step, leaves | extra)


with baft_jax.attach(job="golden", extra={"data": batches, "rng": rng, "notes": notes}) as ckpt:
    state = ckpt.resume(state)
    record(ckpt.steps)
    for step in range(ckpt.steps + 1, run.args.steps + 1):
        state = update(state, step)
        ckpt.step(state)
        if step in run.args.save:
            ckpt.save()
        record(step)
