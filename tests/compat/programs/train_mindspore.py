"""Train a MindSpore network for two epochs of four batches, in a custom loop or with `Model.train`."""

import mindspore as ms
import numpy as np
from mindspore import nn
from recording import Recording

import baft_mindspore

run = Recording()
ms.set_device("CPU")
ms.set_seed(1)
network = nn.Dense(3, 2, weight_init="ones", bias_init="zeros")
optimizer = nn.Adam(network.trainable_params(), learning_rate=0.05)
loss = nn.MSELoss()
inputs = np.sin(np.arange(48, dtype=np.float32)).reshape(16, 3)
dataset = ms.dataset.NumpySlicesDataset((inputs, inputs[:, :2] * 3), ["x", "y"], shuffle=True).batch(4)


def record():
    parameters = (*network.get_parameters(), *optimizer.get_parameters())
    run.record(int(optimizer.global_step.asnumpy().item()), {p.name: p.asnumpy().ravel().tolist() for p in parameters})


class Recorder(ms.Callback):
    def on_train_step_begin(self, run_context):
        record()


if run.args.variant == "callback":
    model = ms.Model(network, loss, optimizer)
    model.train(2, dataset, callbacks=[Recorder(), baft_mindspore.BaftCallback(job="golden", model=model)])
    record()
else:
    gradients = ms.grad(lambda x, y: loss(network(x), y), None, optimizer.parameters)
    with baft_mindspore.attach(network, optimizer, job="golden") as ckpt:
        ckpt.resume()
        record()
        for x, y in ckpt.batches(dataset, 2):
            optimizer(gradients(x, y))
            ckpt.step()
            if ckpt.steps in run.args.save:
                ckpt.save()
            record()
