"""Update a pytree whose arrays become shared and move to two devices, with large and nested values in `extra`."""

import extra_values
import jax
import jax.numpy as jnp
import numpy as np
from recording import Recording

import baft_jax

run = Recording()
jax.config.update("jax_num_cpu_devices", 2)
rows = jax.NamedSharding(jax.sharding.Mesh(jax.devices(), ("rows",)), jax.P("rows"))
values = extra_values.create(np.array)


def describe(state):
    placement = {"shared": state["input"] is state["output"], "moved": state["input"].sharding == rows}
    return {"output": state["output"].tolist(), **placement, **extra_values.describe(values)}


with baft_jax.attach(job="golden", extra={"values": values}) as ckpt:
    state = ckpt.resume({"input": jnp.arange(4.0), "output": jnp.arange(4.0)})
    run.record(ckpt.steps, describe(state))
    for step in range(ckpt.steps + 1, run.args.steps + 1):
        state = dict.fromkeys(state, jax.device_put(state["input"] + step, rows))
        extra_values.update(values, step)
        ckpt.step(state)
        if step in run.args.save:
            ckpt.save()
        run.record(step, describe(state))
