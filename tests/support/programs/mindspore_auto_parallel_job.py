"""Checks of `attach` with `AutoParallel`, which run on the auto-parallel harness."""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import nullcontext
from pathlib import Path
from typing import Any
from unittest import mock

import mindspore as ms
import numpy as np
import pytest
from mindspore import amp, nn, ops
from mindspore.communication import get_rank, init
from mindspore.nn.utils import no_init_parameters
from mindspore.parallel import auto_parallel
from mindspore.parallel.nn import Pipeline

from baft_mindspore import _attach, attach
from baft_mindspore._layout.parallel import ParallelConfig
from baft_mindspore._state.compiled import CompiledStep
from baft_mindspore._util.framework import graph_api
from baftd.errors import UsageError
from scripts import harness
from tests.support import framework_jobs
from tests.support.programs import mindspore_graph_job as graph_job

WORLD, MICRO = 2, 4


class Net(nn.Cell):  # type: ignore[misc]
    """Two stages. The second has moving averages, which no optimizer knows."""

    def __init__(self) -> None:
        super().__init__()
        self.front, self.norm, self.back = nn.Dense(16, 16), nn.BatchNorm1d(16), nn.Dense(16, 16)

    def construct(self, x: Any) -> Any:
        """Run both stages."""
        return self.back(self.norm(self.front(x)))


def check_stage() -> None:
    """Save and restore this rank's stage, whichever cell is attached."""
    rank = get_rank()
    ms.set_context(mode=ms.GRAPH_MODE)
    with no_init_parameters():
        net = Net()
        optimizer = nn.Momentum(net.trainable_params(), 0.1, 0.9)
        reducer = nn.PipelineGradReducer(optimizer.parameters, opt_shard=False)
    stages = {"_backbone.front": 0, "_backbone.norm": 1, "_backbone.back": 1}
    piped = Pipeline(nn.WithLossCell(net, nn.MSELoss()), MICRO, stage_config=stages).set_train()
    scaler = amp.DynamicLossScaler(2.0, 2, 10)

    def forward(x: Any, y: Any) -> Any:
        return piped(x, y)

    differentiate = ops.value_and_grad(forward, None, optimizer.parameters)

    @ms.jit  # type: ignore[untyped-decorator]
    def train_step(x: Any, y: Any) -> Any:
        loss, gradients = differentiate(x, y)
        optimizer(reducer(gradients))
        return loss

    parallel = auto_parallel.AutoParallel(train_step)
    parallel.pipeline(stages=WORLD)

    def start(cell: Any, job: str = "stages", **options: Any) -> Any:
        return attach(cell, optimizer, job=job, **options)

    with pytest.raises(UsageError, match=r"parallel_net\.compile"):
        start(piped, "early")
    x = ms.Tensor(np.ones((2 * MICRO, 16), np.float32))
    parallel(x, x)
    ms.set_context(mode=ms.GRAPH_MODE if rank else ms.PYNATIVE_MODE)  # attach() finds the graph in either

    weight = (net.back if rank else net.front).weight
    state = [weight, scaler.counter, reducer.scale_sense, *([net.norm.moving_mean] if rank else [])]
    for step, cell in enumerate((parallel, piped, net)):
        with start(cell, extra={"scaler": scaler}) as ckpt:
            assert ckpt.resume() == step
            assert not step or all((one.asnumpy() == step).all() for one in state)
            entries = {name: source.entry for name, source in ckpt._parameters.stored.items()}
            assert ("front.weight" in entries, "norm.moving_mean" in entries) == (not rank, bool(rank))
            assert not any(name.startswith("accu_grads") for name in entries)
            assert entries[weight.name].global_shape == entries[f"moments.{weight.name}"].global_shape == (16, 16)
            schedule = ckpt._session.schedule
            assert (schedule.name, schedule.ranks, schedule.place, schedule.micro) == ("1F1B", WORLD, rank, MICRO)
            for one in state:
                one.asnumpy()[...] = step + 1
            ckpt.step()
        for one in state:
            one.asnumpy()[...] = 0
    assert (net.front if rank else net.back).weight.has_init, "the other stage takes no memory"

    # Earlier releases took this for a stand-alone job, and saved all stages without their layout.
    stand_alone = mock.patch.object(_attach, "find_step", return_value=CompiledStep(ParallelConfig(), {}))
    with stand_alone, start(piped, "earlier") as ckpt:
        ckpt.resume()
        weight.asnumpy()[...] = 7
        ckpt.step()
    weight.asnumpy()[...] = 0
    with start(piped, "earlier") as ckpt:
        assert ckpt.resume() == 1
        assert (weight.asnumpy() == 7).all()

    # PanGu-alpha's pipeline writes a file per rank, and no strategy.
    files = Path("files")
    (files / f"rank_{rank}").mkdir(parents=True)
    own = [{"name": one.name, "data": one.parameter + 1} for one in ckpt._parameters.named if one.weight]
    ms.save_checkpoint(own, str(files / f"rank_{rank}/pangu{rank}-5_2.ckpt"), append_dict={"step_num": 10})
    for barrier in ("written", "converted"):
        with start(piped, barrier) as ckpt:
            ckpt.resume()
        if barrier == "written" and not rank:
            subprocess.run(
                [sys.executable, "-m", "baftd.cli.main", "import", files, "--job", "files"], check=True, timeout=60
            )
    with start(piped, "files") as ckpt:
        assert ckpt.resume() == 10
        assert (weight.asnumpy() == 8).all()


def check_one_device() -> None:
    """Resume a step function that has nothing to partition."""
    ms.set_context(mode=ms.GRAPH_MODE)

    def train(job: str, steps: int, seed: int) -> list[bytes]:
        os.environ["BAFTD_INCARNATION"] = os.urandom(16).hex()
        ms.set_seed(seed)
        with no_init_parameters():
            net = Net().set_train()
            optimizer = nn.Momentum(net.trainable_params(), 0.1, 0.9)

        def forward(x: Any) -> Any:
            return (net(x) ** 2).mean()

        differentiate = ops.grad(forward, None, optimizer.parameters)

        def train_step(x: Any) -> None:
            optimizer(differentiate(x))

        parallel = auto_parallel.AutoParallel(train_step)
        with attach(parallel, optimizer, job=job) as ckpt:
            for step in range(ckpt.resume(), steps):
                parallel(ms.Tensor(np.random.RandomState(step).randn(4, 16).astype(np.float32)))
                ckpt.step()
        return [one.get_bytes() for one in net.get_parameters()]

    assert train("stopped", 2, seed=1) != train("stopped", 4, seed=2) == train("reference", 4, seed=1)


def check_unknown_owner() -> None:
    """Refuse the compile cache if no cell shows that an earlier stage owns a tied weight."""
    os.environ.update(MS_COMPILER_CACHE_ENABLE="1", MS_COMPILER_CACHE_PATH=f"rank_{get_rank()}")
    graph_api.entry_script_path = harness.__file__  # a forked rank has no script for the compile cache to hash
    ms.set_context(mode=ms.GRAPH_MODE)
    options = graph_job.Options(stages=WORLD, tied=True)
    net = graph_job.Net(options)
    optimizer = nn.Adam(net.trainable_params())
    reducer = nn.PipelineGradReducer(optimizer.parameters, opt_shard=False)
    parallel = graph_job.parallelize(graph_job.TrainStep(Pipeline(net, MICRO), optimizer, reducer).set_train(), options)
    parallel.compile(*next(iter(graph_job.dataset())))
    net.embedding.pipeline_stage = 1
    with pytest.raises(UsageError, match="which pipeline stage owns") if get_rank() else nullcontext():
        attach(parallel, optimizer, job="refused").close()


def main() -> None:
    """Run the check that the options name."""
    check = globals()[f"check_{framework_jobs.options()['check']}"]
    ms.set_device("Ascend")
    init()
    check()
