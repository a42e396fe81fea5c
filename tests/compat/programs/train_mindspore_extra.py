"""Train with large and nested values in `extra`, a generator that a cell holds, and a flag that training changes."""

import extra_values
import mindspore as ms
import numpy as np
from mindspore import nn
from recording import Recording

import baft_mindspore

run = Recording()
ms.set_device("CPU")
ms.set_seed(1)
network, values = nn.Dense(3, 2, weight_init="ones", bias_init="zeros"), extra_values.create(ms.Tensor)
network.noise = np.random.default_rng(1)
optimizer = nn.Adam([network.weight], learning_rate=0.05)
inputs = (np.arange(48, dtype=np.float32).reshape(16, 3) * 7 % 23 - 11) / 8
dataset = ms.dataset.NumpySlicesDataset((inputs,), ["x"], shuffle=True).batch(4)
gradients = ms.grad(lambda x: network(x).square().mean(), None, optimizer.parameters)


def state():
    flags = {"frozen": not network.bias.requires_grad, "epoch_started": ckpt.epoch_started}
    return {"weight": network.weight.asnumpy().ravel().tolist(), **flags, **extra_values.describe(values)}


with baft_mindspore.attach(network, optimizer, job="golden", extra={"values": values}) as ckpt:
    run.record(ckpt.resume(), state())
    for (batch,) in ckpt.batches(dataset, 2):
        if ckpt.steps == 2:
            network.bias.requires_grad = False
        optimizer(gradients(batch))
        extra_values.update(values, int(network.noise.integers(1000)))
        ckpt.step()
        if ckpt.steps in run.args.save:
            ckpt.save()
        run.record(ckpt.steps, state())
