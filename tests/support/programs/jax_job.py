"""Train a small Flax transformer with a donating step. RANK, WORLD_SIZE and MASTER_PORT select several processes."""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import signal
import time
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax.training import train_state
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

import baft_jax

VOCABULARY, WIDTH, LENGTH, BATCH = 32, 16, 8, 4


class Transformer(nn.Module):
    @nn.compact
    def __call__(self, tokens: Any) -> Any:
        x = nn.Embed(VOCABULARY, WIDTH, param_dtype=jnp.bfloat16)(tokens).astype(jnp.float32)
        x += nn.MultiHeadDotProductAttention(2)(nn.LayerNorm()(x), mask=nn.make_causal_mask(tokens))
        x += nn.Dropout(0.1, deterministic=False)(nn.Dense(WIDTH)(nn.relu(nn.Dense(2 * WIDTH)(x))))
        return nn.Dense(VOCABULARY)(x)


class State(train_state.TrainState):
    key: Any


class Batches:
    """A data iterator with the state methods of Grain's."""

    position = 0

    def __next__(self) -> Any:
        self.position += 1
        return np.random.default_rng(self.position).integers(0, VOCABULARY, (BATCH, LENGTH), dtype=np.int32)

    def get_state(self) -> dict[str, int]:
        return {"position": self.position}

    def set_state(self, state: dict[str, int]) -> None:
        self.position = state["position"]


MODEL, OPTIMIZER = Transformer(), optax.adam(1e-2)
TRACES: list[None] = []


def create() -> State:
    key = jax.random.key(0)
    params = MODEL.init({"params": key, "dropout": key}, jnp.zeros((BATCH, LENGTH), jnp.int32))["params"]
    return State.create(apply_fn=None, params=params, tx=OPTIMIZER, key=key)


def train_step(state: State, tokens: Any) -> State:
    TRACES.append(None)
    key, dropout = jax.random.split(state.key)

    def loss(params: Any) -> Any:
        logits = MODEL.apply({"params": params}, tokens, rngs={"dropout": dropout})
        return optax.softmax_cross_entropy_with_integer_labels(logits[:, :-1], tokens[:, 1:]).mean()

    return state.apply_gradients(grads=jax.grad(loss)(state.params), key=key)


def digests(state: State, mesh: Mesh) -> dict[str, str]:
    """Hash each global array."""
    state = state.replace(key=jax.random.key_data(state.key))
    whole = jax.jit(lambda tree: tree, out_shardings=NamedSharding(mesh, P()))(state)
    return {
        jax.tree_util.keystr(path, simple=True, separator="."): hashlib.sha256(np.asarray(leaf).tobytes()).hexdigest()
        for path, leaf in jax.tree_util.tree_leaves_with_path(whole)
    }


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--devices", type=int, default=1, help="in each process")
    parser.add_argument("--steps", type=int, default=8)
    parser.add_argument("--kill-at", type=int, help="die in the step after this one, unless the run resumed")
    parser.add_argument("--raise-at", type=int, help="the same with an exception, in the last process only")
    parser.add_argument("--signal", default="SIGKILL", help="what --kill-at sends")
    parser.add_argument("--compile-first", action="store_true", help="run the step once before resume()")
    parser.add_argument("--pause", type=float, default=0.0)
    parser.add_argument("--reshard", action="store_true")
    parser.add_argument("--plain", action="store_true", help="train without baftd")
    parser.add_argument("--report", type=Path)
    arguments = parser.parse_args()
    jax.config.update("jax_num_cpu_devices", arguments.devices)
    if (world := int(os.environ.get("WORLD_SIZE", "1"))) > 1:
        address = f"127.0.0.1:{os.environ['MASTER_PORT']}"
        jax.distributed.initialize(address, world, int(os.environ["RANK"]), coordinator_bind_address=address)
    # Over two processes, a matrix has two shards in each. Vectors are replicated.
    mesh = Mesh(np.array(jax.devices()).reshape(world, -1), ("data", "model"))
    abstract = jax.eval_shape(create)
    shardings = jax.tree.map(lambda x: NamedSharding(mesh, P("data", "model") if x.ndim == 2 else P()), abstract)
    step = jax.jit(train_step, donate_argnums=0, out_shardings=shardings)
    state, batches = jax.jit(create, out_shardings=shardings)(), Batches()

    def place(tokens: Any) -> Any:
        return jax.make_array_from_callback(tokens.shape, NamedSharding(mesh, P("data")), tokens.__getitem__)

    def record_compilation(event: str, seconds: float, **details: Any) -> None:
        if event == "/jax/core/compile/backend_compile_duration":
            compiled.append(details["fun_name"])

    if arguments.compile_first:
        jax.block_until_ready(step(jax.jit(create, out_shardings=shardings)(), place(next(Batches()))))
    compiled: list[str] = []  # from the end of resume() to the end of the loop
    with nullcontext() if arguments.plain else baft_jax.attach(job="gpt", extra={"data": batches}) as ckpt:
        if ckpt is not None:
            state = ckpt.resume(state, reshard=arguments.reshard)
        jax.monitoring.register_event_duration_secs_listener(record_compilation)
        first = 0 if ckpt is None else ckpt.steps
        for number in range(first, arguments.steps):
            state = step(state, place(next(batches)))
            if number == arguments.raise_at and not first and jax.process_index() == jax.process_count() - 1:
                raise RuntimeError("injected")
            if number == arguments.kill_at and not first:
                os.kill(os.getpid(), signal.Signals[arguments.signal])
            if ckpt is not None:
                ckpt.step(state)
                if number + 2 == arguments.kill_at:  # one step is certain to be committed, and the next is being copied
                    ckpt.save(durable=False)
            time.sleep(arguments.pause)
        result = {"resumed": first, "position": batches.position, "compiled": compiled.copy()}
        result["digests"] = digests(state, mesh)
    if arguments.report:
        arguments.report.write_text(json.dumps({**result, "traces": len(TRACES)}))


if __name__ == "__main__":
    main()
