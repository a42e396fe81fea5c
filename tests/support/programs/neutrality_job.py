"""Run another test program, and report its losses, its final RNG state and its error.

With `fail_at`, the script's own code raises at that loss. On the "npu" flavor, a launch fails there instead.
"""

from __future__ import annotations

import hashlib
import importlib
import json
import random
import sys
from collections.abc import Callable
from typing import Any

import numpy as np

from baft_client.snapshot.shard_writer import ShardWriter
from baft_client.snapshot.standby import StandbyStager
from tests.support.framework_jobs import options, report


def observe(owner: Any, name: str, before: Callable[..., object]) -> None:
    """Pass the arguments of each call of a function to `before` first."""
    original = getattr(owner, name)

    def call(*args: Any, **kwargs: Any) -> Any:
        before(*args, **kwargs)
        return original(*args, **kwargs)

    setattr(owner, name, call)


class Torch:
    def __init__(self, flavor: str, on_loss: Callable[[Any], None]) -> None:
        import torch

        from scripts.harness.device.torch_backend import install

        self._backend = None if flavor == "cpu" else install(flavor)
        if flavor == "cuda":
            torch.cuda.device_count = lambda: 1  # Trainer would use DataParallel, which is not simulated
        observe(torch.autograd, "backward", lambda loss, *_, **__: on_loss(loss.detach().clone()))

    def fail(self) -> None:
        if self._backend is None or self._backend.flavor != "npu":
            raise ArithmeticError("injected")
        self._backend.task_queue.fail()

    def rng_state(self) -> list[object]:
        import torch

        devices = [] if self._backend is None else torch.get_device_module(self._backend.flavor).get_rng_state_all()
        return [state.tolist() for state in (torch.get_rng_state(), *devices)]


class MindSpore:
    def __init__(self, flavor: str, on_loss: Callable[[Any], None], program: Any) -> None:
        from scripts.harness.device.mindspore_backend import install

        if flavor != "cpu":
            install(flavor)
        if hasattr(program, "Losses"):
            observe(program.Losses, "add", lambda _, step, loss: on_loss(loss.asnumpy().copy()))
        else:
            observe(
                program.Recorder,
                "on_train_step_end",
                lambda _, context: on_loss(context.original_args().net_outputs[0].asnumpy().copy()),
            )

    def fail(self) -> None:
        raise ArithmeticError("injected")

    def rng_state(self) -> list[object]:
        import mindspore as ms

        return [ms.get_seed(), ms.dataset.config.get_seed(), ms.get_rng_state().asnumpy().tolist()]


def main() -> None:
    given = options()
    program, losses, snapshots = importlib.import_module(given["program"]), [], []

    def on_loss(loss: Any) -> None:
        if not given["fail_at"] or len(losses) < given["fail_at"]:
            losses.append(loss)
            if len(losses) == given["fail_at"]:
                losses[:] = [np.array(each.tolist()) for each in losses]  # a failed device cannot be read
                framework.fail()

    uses_mindspore = "mindspore" in given["program"] or "mindformers" in given["program"]
    framework = MindSpore(given["flavor"], on_loss, program) if uses_mindspore else Torch(given["flavor"], on_loss)
    for seal in ("_write_seal", "seal_filled"):
        observe(ShardWriter, seal, lambda *_, **__: snapshots.append("scheduled"))
    observe(StandbyStager, "_stage", lambda *_: snapshots.append("standby"))
    random.seed(0)
    np.random.seed(0)
    arguments, argv, error = given["arguments"], sys.argv, None
    sys.argv = [argv[0], *arguments] if isinstance(arguments, list) else [argv[0], json.dumps(arguments), *argv[2:]]
    try:
        program.main()
    except (ArithmeticError, RuntimeError) as caught:
        if not given["fail_at"]:
            raise
        error = f"{type(caught).__name__}: {caught}"
    sys.argv = argv
    rng = [random.getstate(), np.random.get_state()[1].tolist(), np.random.get_state()[2:], framework.rng_state()]
    result = {"losses": [each.tolist() for each in losses], "error": error}
    report(**result, rng=hashlib.sha256(repr(rng).encode()).hexdigest(), snapshots=sorted(set(snapshots)))
