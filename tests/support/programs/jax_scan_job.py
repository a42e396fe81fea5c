"""Continue from step 500 with seven steps per call. The optional argument is a step after which to get SIGTERM."""

from __future__ import annotations

import os
import signal
import sys
import time
from typing import Any

import jax
import jax.numpy as jnp

import baft_jax

FIRST, LAST, COUNT = 500, 1200, 7


@jax.jit(donate_argnums=0)
def train_steps(weights: Any) -> Any:
    return jax.lax.scan(lambda w, _: (w + 1, None), weights, length=COUNT)[0]


def main(signal_at: int = 0) -> None:
    with baft_jax.attach(job="scan") as ckpt:
        weights = ckpt.resume(jnp.full(64, FIRST, jnp.float32), initial_step=FIRST)
        first = ckpt.steps
        while ckpt.steps < LAST:
            weights = train_steps(weights)
            ckpt.step(weights, COUNT)
            if ckpt.steps == signal_at:
                deadline = time.monotonic() + 60
                while not ckpt.counters.committed_durable and time.monotonic() < deadline:
                    time.sleep(0.01)
                os.kill(os.getpid(), signal.SIGTERM)
            time.sleep(0.1 if signal_at else 0)
    print(f"trained from {first} to {int(weights[0])}")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
