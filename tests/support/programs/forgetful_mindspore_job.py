"""A MindSpore training for `baftd check`, with a choice of mistakes.

python forgetful_mindspore_job.py {train,sinks,loop} [ema] [scheduler] [dropout] [augment]
"""

from __future__ import annotations

import sys
from typing import Any

import mindspore as ms
import numpy as np
from mindspore import dataset, nn, ops
from mindspore.experimental import optim

import baft_mindspore
from tests.support.programs.mindspore_sink import emulate_sink_mode


def main(style: str, *mistakes: str) -> None:
    """Train for 24 steps."""
    ms.set_seed(1)
    ms.set_context(mode=ms.GRAPH_MODE if style == "sinks" else ms.PYNATIVE_MODE)
    net = nn.SequentialCell(nn.Dense(8, 8), *([nn.Dropout(p=0.5)] if "dropout" in mistakes else []), nn.Dense(8, 2))
    net.set_train()
    x = np.random.RandomState(0).randn(6, 8).astype(np.float32)
    data = dataset.NumpySlicesDataset((x, x[:, :2]), ["x", "y"])
    if "augment" in mistakes:
        noise = np.random.default_rng(0)
        data = data.map(lambda row: row + noise.random(8, np.float32), "x", num_parallel_workers=1)
    data = data.batch(1)
    weights = ms.ParameterTuple(net.trainable_params())
    shadow = weights.clone("shadow")
    extra: dict[str, Any] = {} if "ema" in mistakes else {"shadow": shadow}

    def average() -> None:
        for mean, weight in zip(shadow, weights, strict=True):
            ops.assign(mean, 0.9 * mean + 0.1 * weight)

    if style != "loop":
        if style == "sinks":
            emulate_sink_mode([], build=False)
        model = ms.Model(net, nn.MSELoss(), nn.SGD(weights, 0.01))
        averaging = ms.train.LambdaCallback(on_train_step_end=lambda context: average())
        callbacks = [averaging, baft_mindspore.BaftCallback("forgetful", model, extra=extra)]
        sinks = {"dataset_sink_mode": True, "sink_size": 3} if style == "sinks" else {}
        model.train(8 if sinks else 4, data, callbacks=callbacks, **sinks)
        return

    optimizer = optim.SGD(weights, 0.01)
    scheduler = optim.lr_scheduler.StepLR(optimizer, 2, 0.5)
    extra |= {} if "scheduler" in mistakes else {"scheduler": scheduler}
    forward_backward = ms.value_and_grad(nn.WithLossCell(net, nn.MSELoss()), None, weights)
    with baft_mindspore.attach(net, optimizer, job="forgetful", extra=extra) as ckpt:
        ckpt.resume()
        for batch in ckpt.batches(data, 4):
            optimizer(forward_backward(*batch)[1])
            scheduler.step()
            average()
            ckpt.step()


if __name__ == "__main__":
    main(*sys.argv[1:])
