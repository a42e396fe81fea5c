"""Train with MindSpore's `Model.train` for two epochs of four steps, under auto-attach."""

import mindspore as ms
import numpy as np
from mindspore import nn
from recording import Recording

run = Recording()
ms.set_device("CPU")
INPUTS = (np.arange(48, dtype=np.float32).reshape(16, 3) * 7 % 23 - 11) / 8


class Recorder(ms.Callback):
    def on_train_step_begin(self, run_context):
        params = run_context.original_args()
        parameters = (*params.network.get_parameters(), *params.optimizer.get_parameters())
        state = {parameter.name: parameter.asnumpy().ravel().tolist() for parameter in parameters}
        run.record(int(params.optimizer.global_step.asnumpy().item()), state)

    on_train_end = on_train_step_begin


def train(learning_rate, epochs, callbacks):
    ms.set_seed(1)
    network = nn.Dense(3, 2, weight_init="ones", bias_init="zeros")
    optimizer = nn.Adam(network.trainable_params(), learning_rate=learning_rate)
    dataset = ms.dataset.NumpySlicesDataset((INPUTS, INPUTS[:, :2] * 3), ["x", "y"], shuffle=True).batch(4)
    ms.Model(network, nn.MSELoss(), optimizer).train(epochs, dataset, callbacks=callbacks)


if run.has_first_stage():
    train(0.01, 1, [])
train(0.05, 2, [Recorder()])
