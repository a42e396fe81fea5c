"""Checks of the last step and of the compile cache, which need a long interval or several launches."""

from __future__ import annotations

import os
import random
import sys
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import mindspore as ms
import numpy as np
import pytest
from mindspore import nn, ops
from mindspore._c_expression import MSContext, ms_ctx_param
from mindspore.parallel.auto_parallel import AutoParallel
from mindspore.parallel.nn import Pipeline
from mindspore.train import Model

from baft_mindspore import BaftCallback, attach
from baftd.errors import UsageError
from tests.support.programs.mindspore_auto_parallel_job import pretend_ascend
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
    path = Path(os.environ["CACHE"], os.environ.get("RANK", "0"))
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


class Tied(nn.Cell):  # type: ignore[misc]
    """Two layers with one weight."""

    def __init__(self) -> None:
        super().__init__()
        self.front, self.back = nn.Dense(16, 16), nn.Dense(16, 16)
        self.back.weight = self.front.weight

    def construct(self, x: Any) -> Any:
        """Return the loss."""
        return self.back(self.front(x)).mean()


class TrainStep(nn.Cell):  # type: ignore[misc]
    """One update of a network that returns its loss."""

    def __init__(self, net: Any, optimizer: Any, stages: int) -> None:
        super().__init__(auto_prefix=False)
        self.net, self.optimizer = net, optimizer
        self.reducer = nn.Identity() if stages == 1 else nn.PipelineGradReducer(optimizer.parameters, opt_shard=False)
        self.differentiate = ops.value_and_grad(net, None, optimizer.parameters)

    def construct(self, x: Any) -> Any:
        """Return the loss."""
        loss, gradients = self.differentiate(x)
        self.optimizer(self.reducer(gradients))
        return loss


def check_cached_shards(stages: int = 1) -> None:
    """A partitioned graph has the same state whether it is compiled or loaded."""
    rank, cached, net = int(os.environ["RANK"]), enable_cache(), Tied()
    os.environ["BAFTD_INCARNATION"] = f"{1 + cached:032x}"
    pretend_ascend(rank)
    optimizer = nn.Adam(net.trainable_params())
    if stages == 1:
        for layer in (net.front, net.back):
            layer.matmul.shard(((1, 1), (2, 1)))
    cell = net if stages == 1 else Pipeline(net, 2, stage_config={"front": 0, "back": 1})
    parallel = AutoParallel(TrainStep(cell, optimizer, stages).set_train())
    parallel.pipeline(stages=stages)
    set_target = partial(MSContext.get_instance().set_param, ms_ctx_param.device_target)
    set_target("Ascend")
    with (
        mock.patch("mindspore.parallel._tensor.get_rank", return_value=rank),
        mock.patch("mindspore.parallel._utils.get_rank", return_value=rank),
    ):
        parallel.compile(ms.Tensor(np.ones((4, 16), np.float32)))
    set_target("CPU")
    assert any(entry[6] for entry in parallel.parameter_layout_dict.values()) != cached
    is_receiver = stages == 2 and rank
    state = [optimizer.beta1_power, net.back.bias if is_receiver else net.front.weight]
    with attach(parallel, optimizer, job="cached") as ckpt:
        assert ckpt.resume() == cached
        for one in state:
            assert (one.asnumpy() == 7).all() == cached
            one.asnumpy()[...] = 7
        ckpt.step()
    if is_receiver and not cached:
        net.front.pipeline_stage = 1  # now no cell shows that the first stage owns the weight
        with pytest.raises(UsageError, match="which pipeline stage owns"):
            attach(parallel, optimizer, job="refused")


def check_cached_stages() -> None:
    """The same for a pipeline whose second stage receives the weight."""
    check_cached_shards(stages=2)


def main() -> None:
    """Run the check named on the command line."""
    with mock.patch.object(ms, "set_device"):  # in MindSpore 2.7, it overrides the target that is set later
        run(globals())


if __name__ == "__main__":
    main()
