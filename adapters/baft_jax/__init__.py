"""Checkpointing for JAX training loops.

Example:
    with baft_jax.attach(job="gpt") as ckpt:
        state = ckpt.resume(state)              # any pytree; returned unchanged for a new job
        for step in range(ckpt.steps, 1000):
            state = train_step(state, batch(step))
            ckpt.step(state)
"""

from baftd.releases import explain_missing_names

with explain_missing_names("jax"):
    from baft_jax._checkpointer import Checkpointer, attach
    from baft_jax._cluster import register_cluster as _register_cluster

__all__ = ["Checkpointer", "attach"]

_register_cluster()
