"""Train with `optax.apply_if_finite` or Flax's `DynamicScale`."""

from __future__ import annotations

from typing import Any

import jax
import jax.numpy as jnp
import optax
from flax.training.dynamic_scale import DynamicScale

import baft_jax
from tests.support.framework_jobs import options
from tests.support.overflows import Story


def main() -> None:
    story = Story(**options())
    optimizer = optax.apply_if_finite(optax.adam(0.01), 1000) if story.is_fixed else optax.adam(0.01)
    state = {"params": jnp.ones(8), "optimizer": optimizer.init(jnp.ones(8))}
    if not story.is_fixed:
        state["scale"] = DynamicScale(fin_steps=jnp.int32(0), scale=jnp.float32(story.scale))

    def loss(params: Any, factor: Any) -> Any:
        return jnp.square(params).sum() * factor

    def apply(state: Any, gradients: Any) -> Any:
        updates, moments = optimizer.update(gradients, state["optimizer"])
        return state | {"params": optax.apply_updates(state["params"], updates), "optimizer": moments}

    @jax.jit(donate_argnums=0)
    def train(state: Any, factor: Any) -> Any:
        if story.is_fixed:
            return apply(state, jax.grad(loss)(state["params"], factor))
        scale, is_finite, _, gradients = state["scale"].value_and_grad(loss)(state["params"], factor)
        kept = jax.tree.map(lambda new, old: jnp.where(is_finite, new, old), apply(state, gradients), state)
        return kept | {"scale": scale}

    with baft_jax.attach(job="job") as ckpt:
        state = ckpt.resume(state)
        for step in range(ckpt.steps + 1, story.steps + 1):
            factor = story.begin(step)
            if step not in story.skips:
                state = train(state, factor)
            ckpt.step(state)
            if step == story.save_at:
                ckpt.save()
