"""Train on shuffled text files for two epochs of four steps."""

from pathlib import Path

import mindspore as ms
import numpy as np
from mindspore import nn
from recording import Recording

import baft_mindspore

run = Recording()
ms.set_device("CPU")
ms.set_seed(1)
files = [f"part-{index}.txt" for index in range(4)]
for index, name in enumerate(files):
    Path(name).write_text("".join(f"{3 * index + row}\n" for row in range(3)))
dataset = ms.dataset.TextFileDataset(files, shuffle=ms.dataset.Shuffle.GLOBAL, num_parallel_workers=1).batch(3)
network = nn.Dense(3, 2, weight_init="ones", bias_init="zeros")
optimizer = nn.Adam(network.trainable_params(), learning_rate=0.05)
gradients = ms.grad(lambda x: network(x).square().mean(), None, optimizer.parameters)


def state():
    return {"weight": network.weight.asnumpy().ravel().tolist()}


with baft_mindspore.attach(network, optimizer, job="golden") as ckpt:
    run.record(ckpt.resume(), state())
    for (lines,) in ckpt.batches(dataset, 2):
        rows = lines.astype(np.float32)
        optimizer(gradients(ms.Tensor(rows[None] / 8)))
        ckpt.step()
        if ckpt.steps in run.args.save:
            ckpt.save()
        run.record(ckpt.steps, state() | {"rows": rows.tolist()})
