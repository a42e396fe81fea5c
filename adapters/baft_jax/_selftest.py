"""The JAX trainer of `baftd selftest`. See `baftd.tools.selftest.trainer`."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from baft_jax import attach
from baftd.errors import UsageError
from baftd.tools.selftest.protocol import JOB, Platform, Task
from baftd.tools.selftest.reference import COUNTER, LAYERS, Array, Reference, momentum_name, weight_name
from baftd.tools.selftest.trainer import Monitor, Workload, main


@partial(jax.jit, donate_argnums=0)
def _update(state: dict[str, Any], inputs: Any) -> dict[str, Any]:
    """Take the step that `baftd.tools.selftest.reference` describes, in the memory of `state` where JAX allows it."""
    new = {COUNTER: state[COUNTER] + 1}
    for layer in range(LAYERS):
        momentum = new[momentum_name(layer)] = state[momentum_name(layer)] + inputs
        new[weight_name(layer)] = state[weight_name(layer)] - momentum
    return new


class JaxBackend:
    """Implements `baftd.tools.selftest.trainer.Backend`."""

    def __init__(self, task: Task, reference: Reference) -> None:
        try:
            device = jax.local_devices(backend=None if task.device == "auto" else task.device)[0]
        except RuntimeError as error:
            raise UsageError(
                f"jax {jax.__version__} finds no {task.device} device: {error}",
                hint="Install JAX's plugin for it. To test without it, pass --device cpu.",
            ) from error
        jax.config.update("jax_default_device", device)
        self._reference = reference
        self._state: dict[str, Any] = {}
        kind = "cuda" if "cuda" in device.client.platform_version else device.platform
        self.platform = Platform(device=kind, device_name=device.device_kind, versions={"jax": jax.__version__})

    def time_matmul(self, size: int) -> float:
        """See `Backend`."""
        matrix = jnp.ones((size, size)).block_until_ready()
        began = time.perf_counter()
        (matrix @ matrix).block_until_ready()
        return time.perf_counter() - began

    def seed(self, seed: int) -> None:
        """Do nothing, since JAX has no global generator."""

    def draw(self) -> dict[str, Callable[[], object]]:
        """See `Backend`."""
        return {}

    def train(self, monitor: Monitor, workload: Workload) -> None:
        """See `Backend`."""
        inputs, matrix = jnp.asarray(self._reference.inputs), jnp.ones((workload.size, workload.size))
        self._state = {name: jnp.array(value) for name, value in monitor.initial_state()} or {
            name: jax.ShapeDtypeStruct(value.shape, value.dtype) for name, value in self._reference.tensors(0)
        }
        with attach(job=JOB, audit=monitor.audit) as ckpt:
            self._state = ckpt.resume(self._state)
            monitor.on_resume(ckpt, ckpt._session)
            while True:
                monitor.on_step_begin()
                for _ in range(workload.repeats):
                    (matrix @ matrix).block_until_ready()
                self._state = jax.block_until_ready(_update(self._state, inputs))
                ckpt.fence()  # after the update, which has raced with the copy. The monitor waits for the commit.
                monitor.on_update()
                ckpt.step(self._state)

    def read(self, name: str) -> Array:
        """See `Backend`."""
        return np.array(self._state[name])

    def is_busy(self) -> bool | None:
        """See `Backend`."""
        return None


if __name__ == "__main__":
    main(JaxBackend)
