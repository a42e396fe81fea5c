"""A MindSpore script for msrun that knows nothing of baftd."""

import mindspore as ms
import numpy as np
from mindspore import nn
from mindspore.train import Model

ms.set_context(mode=ms.PYNATIVE_MODE)
ms.communication.init()
ms.set_seed(0)
x = np.random.default_rng(ms.communication.get_rank()).normal(size=(16, 4)).astype(np.float32)
dataset = ms.dataset.NumpySlicesDataset({"x": x, "y": x}, shuffle=True).batch(4)
network = nn.SequentialCell(nn.Dense(4, 8), nn.ReLU(), nn.Dense(8, 4))
Model(network, nn.MSELoss(), nn.Adam(network.trainable_params(), 1e-2)).train(3, dataset)
