"""Train behind each of MindSpore's loss scalers, on the CPU or on the simulated device."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import mindspore as ms
import numpy as np
from mindspore import amp, nn, ops
from mindspore.train import Callback, Model

from baft_mindspore import BaftCallback, attach
from tests.support.framework_jobs import options
from tests.support.overflows import Story


class Net(nn.Cell):
    def __init__(self) -> None:
        super().__init__()
        self.dense = nn.Dense(8, 1)

    def construct(self, x: Any) -> Any:
        return self.dense(x).mean()


class TrainStep(nn.TrainOneStepWithLossScaleCell):
    """MindSpore's cell, with an overflow check that runs on a CPU."""

    def start_overflow_check(self, pre_cond: Any, compute_input: Any) -> Any:
        return False, compute_input

    def get_overflow_status(self, status: Any, compute_output: Any) -> Any:
        return ops.logical_not(ops.isfinite(compute_output[0]).all())


def batch(factor: float) -> np.ndarray:
    return np.full((2, 8), factor, np.float32)


def new_cell(story: Story) -> TrainStep:
    net, scale = Net(), story.scale
    update = nn.FixedLossScaleUpdateCell(scale) if story.is_fixed else nn.DynamicLossScaleUpdateCell(scale, 2, 1000)
    return TrainStep(net, nn.Adam(net.trainable_params()), update)


def run_loop(story: Story, ckpt: Any, train: Callable[[Any], object]) -> None:
    with ckpt:
        for step in range(ckpt.resume() + 1, story.steps + 1):
            factor = story.begin(step)
            if step not in story.skips:
                train(ms.Tensor(batch(factor)))
            ckpt.step()
            if step == story.save_at:
                ckpt.save()


def functional(story: Story, *, is_compiled: bool = False) -> None:
    net = Net()
    optimizer = nn.Adam(net.trainable_params())
    scaler = amp.StaticLossScaler(story.scale) if story.is_fixed else amp.DynamicLossScaler(story.scale, 2, 1000)

    def forward(x: Any) -> Any:
        return scaler.scale(net(x))

    differentiate = ms.grad(forward, None, optimizer.parameters)

    def train(x: Any) -> Any:
        gradients = differentiate(x)
        is_finite = amp.all_finite(gradients)
        if is_finite:
            optimizer(scaler.unscale(gradients))
        scaler.adjust(is_finite)
        return is_finite

    ckpt = attach(net, optimizer, job="job", extra={"scaler": scaler})
    run_loop(story, ckpt, ms.jit(train) if is_compiled else train)


def cell(story: Story) -> None:
    step = new_cell(story)
    run_loop(story, attach(step, step.optimizer, job="job"), step)


def fit(story: Story, model: Model, data: Any, **more: Any) -> None:
    class Begin(Callback):
        def on_train_step_begin(self, run_context: Any) -> None:
            story.begin(baft.ckpt.steps + 1)

        def state_dict(self) -> dict[str, Any]:
            return {}

        def load_state_dict(self, state: dict[str, Any]) -> None:
            pass

    baft = BaftCallback("job", model)
    model.train(story.steps if more else 1, data, callbacks=[Begin(), baft], **more)


def factors(story: Story) -> list[float]:
    return [np.inf if step in story.overflows else 1.0 for step in range(1, story.steps + 1)]


def model_train(story: Story) -> None:
    data = ms.dataset.NumpySlicesDataset({"x": np.stack([batch(factor) for factor in factors(story)])}, shuffle=False)
    fit(story, Model(new_cell(story)), data)


def pipeline(story: Story) -> None:
    """Train as the PanGu example does: two stages, a loss scale manager and data sinking. Needs the harness."""
    from tests.support.programs import mindspore_graph_job as job

    ms.set_device("Ascend")
    job.init()
    ms.set_auto_parallel_context(parallel_mode="semi_auto_parallel", full_batch=True, pipeline_stages=2)
    net = job.Net(job.Options(stages=2))
    optimizer = nn.AdamWeightDecay(net.trainable_params(), 1e-2)
    manager = amp.FixedLossScaleManager(story.scale) if story.is_fixed else amp.DynamicLossScaleManager(story.scale)
    network = job._VirtualDatasetCell(nn.PipelineCell(net, job.MICRO_BATCHES))
    columns = {
        "tokens": np.zeros((story.steps, job.BATCH), np.int32),
        "target": np.stack([np.full((job.BATCH, job.VOCABULARY), factor, np.float32) for factor in factors(story)]),
    }
    model = Model(network, optimizer=optimizer, loss_scale_manager=manager)
    fit(story, model, ms.dataset.NumpySlicesDataset(columns, shuffle=False), dataset_sink_mode=True, sink_size=1)


def main() -> None:
    arguments = options()
    ms.set_context(mode=ms.GRAPH_MODE if arguments.pop("graph", False) else ms.PYNATIVE_MODE)
    if arguments.pop("on_device", False):
        from scripts.harness.device.mindspore_backend import install

        install("GPU")
    story = Story(**{name: arguments.pop(name) for name in Story.__dataclass_fields__ if name in arguments})
    globals()[arguments.pop("front")](story, **arguments)
