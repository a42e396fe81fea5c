"""Checks of the last step and of the compile cache, which need a long interval or several launches."""

from __future__ import annotations

import os
import random
import sys
from pathlib import Path

import mindspore as ms
import numpy as np
import pytest
from mindspore import nn, ops
from mindspore.parallel.auto_parallel import AutoParallel
from mindspore.train import Model

from baft_mindspore import BaftCallback, attach
from baftd.errors import UsageError
from tests.support.programs.mindspore_checks import run
from tests.support.programs.mindspore_state_checks import network


def check_final_step() -> None:
    """Changes after the last step stay out of the final checkpoint."""
    for on_demand in ("true", "false"):
        os.environ["BAFTD_ON_DEMAND"] = on_demand
        for changed, step in {"rate": 3, "weight": 1}.items():
            net, data, job = network(), {"position": 0}, f"{changed}-{on_demand}"
            optimizer, states = nn.SGD(net.trainable_params(), 0.5), []
            with attach(net, optimizer, job=job, extra={"data": data}) as ckpt:
                for number in range(ckpt.resume(), 3):
                    optimizer(tuple(one * 0.5 for one in net.trainable_params()))
                    ckpt.step()
                    if not number:
                        ckpt.save()
                    states.append((dict(data), random.random(), net.weight.get_bytes()))
                    data["position"] += 1
                target = net.weight if changed == "weight" else optimizer.learning_rate
                ops.assign(target, target * 3)
            net = network()
            optimizer = nn.SGD(net.trainable_params(), 0.5)
            with attach(net, optimizer, job=job, extra={"data": data}) as ckpt:
                assert (ckpt.resume(), float(optimizer.learning_rate.asnumpy())) == (step, 0.5), job
                assert (data, random.random(), net.weight.get_bytes()) == states[step - 1], job


def enable_cache() -> bool:
    """Turn the compile cache on, and return whether an earlier launch has filled it."""
    path = Path(os.environ["CACHE"])
    os.environ.update(MS_COMPILER_CACHE_ENABLE="1", MS_COMPILER_CACHE_PATH=str(path))
    sys.argv[0] = __file__  # the cache hashes this file
    ms.set_context(mode=ms.GRAPH_MODE)
    return any(path.rglob("*.mindir"))


def check_cached_model() -> None:
    """`Model.train` continues in a process that loads its graph from the cache."""
    epochs, net = 1 + enable_cache(), network()
    data = ms.dataset.NumpySlicesDataset((np.ones((4, 16), np.float32), np.zeros((4, 8), np.float32))).batch(2)
    model = Model(net, nn.L1Loss(), nn.SGD(net.trainable_params(), 1.0))
    callback = BaftCallback("cached", model)
    model.train(epochs, data, callbacks=[callback])
    assert callback.counters.boundaries < 4
    assert (net.bias.asnumpy() == 1 - epochs / 4).all()
    with pytest.raises(UsageError, match="graph of a step function"):
        attach(AutoParallel(lambda x: net(x).sum()), nn.SGD(net.trainable_params()), job="function")


def check_cached_function() -> None:
    """A cell's `jit` method trains from the cache. A plain function is refused, also once its graph is cached."""
    enable_cache()
    ms.set_context(mode=ms.PYNATIVE_MODE)
    net = network()
    optimizer = nn.SGD(net.trainable_params(), 0.5)
    gradients = tuple(map(ops.ones_like, optimizer.parameters))

    @ms.jit
    def train_step(values):
        return optimizer(values)

    with attach(net, optimizer, job=f"function-{os.getpid()}") as ckpt:
        ckpt.resume()
        optimizer(gradients)
        ckpt.step()
        for _ in range(2):
            with pytest.raises(UsageError, match="does not connect the jit function train_step"):
                train_step(gradients)
        assert (net.bias.asnumpy() == 0.5).all()


def main() -> None:
    """Run the check named on the command line."""
    run(globals())


if __name__ == "__main__":
    main()
