"""A script that gets the JAX adapter's warning, and its edit. See `tests.support.advice`."""

from __future__ import annotations

import jax.numpy as jnp

import baft_jax
from tests.support.advice import Table

CASES = Table()


@CASES.add("template_differs", "keep values that change their structure in extra", checkpointer=baft_jax.Checkpointer)
def growing_history(job: str, edit: str) -> object:
    log: dict[str, list[object]] = {"history": []}
    with baft_jax.attach(job=job, extra={"log": log} if edit else {}) as ckpt:
        state = ckpt.resume({"w": jnp.ones(2), **({} if edit else log)})
        for step in range(ckpt.steps, 12):
            state["w"] = state["w"] * 0.5
            if step > 2:
                (log if edit else state)["history"].append(state["w"])
            ckpt.step(state)
    return state["w"].tolist(), jnp.array(log["history"]).tolist()


if __name__ == "__main__":
    CASES.main()
