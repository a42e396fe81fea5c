"""Train with `Model.train` and callbacks that have every kind of state. One of them calls an eager random operator."""

from collections import Counter, OrderedDict, defaultdict, deque
from pathlib import Path

import mindspore as ms
import numpy as np
from mindspore import nn, ops
from recording import Recording

import baft_mindspore


class Explicit(ms.Callback):
    total = 0

    def state_dict(self):
        return {"total": self.total}

    def load_state_dict(self, state):
        self.total = state["total"]

    def on_train_step_end(self, run_context):
        self.total += 3


class Implicit(ms.Callback):
    def __init__(self):
        self.numbers, self.scalars, self.arrays, self.draws, self.epochs = [], [], [], [], []
        self.recent, self.counts, self.groups = deque(maxlen=2), Counter(), defaultdict(list)
        self.ordered, self.seen = OrderedDict(), set()
        self.path = self.tensor = self.network = None

    def on_train_step_end(self, run_context):
        step = run_context.original_args().cur_step_num
        self.numbers.append(step)
        self.scalars.append(np.float32(step))
        self.arrays.append(np.array(step / 2))
        self.draws.append(int(ops.randint(0, 1000, (1,)).asnumpy().item()))
        self.recent.append((step, b"\xff"))
        self.counts[step % 2] += 1
        self.groups["steps"].append(step)
        self.ordered[-step] = None
        self.seen.add(step)
        self.path, self.tensor, self.network = Path(f"best-{step}"), ms.Tensor([step], ms.int32), network

    def on_train_epoch_end(self, run_context):
        self.epochs.append(run_context.original_args().cur_epoch_num)


def describe(value):
    if isinstance(value, ms.Tensor | np.ndarray | np.generic):
        return f"{type(value).__name__} {value.dtype} {value.tolist()}"
    if isinstance(value, dict):
        return f"{type(value).__name__} {list(value.items())}"
    if isinstance(value, list):
        return ", ".join(map(describe, value))
    return "the network" if value is network else repr(value)


def record():
    parameters = {p.name: p.asnumpy().ravel().tolist() for p in network.get_parameters()}
    attributes = {name: describe(value) for name, value in vars(implicit).items()}
    run.record(int(optimizer.global_step.asnumpy().item()), parameters | attributes | {"total": explicit.total})


class Recorder(ms.Callback):
    def on_train_step_begin(self, run_context):
        record()


run = Recording()
ms.set_device("CPU")
ms.set_seed(1)
network = nn.Dense(3, 2, weight_init="ones", bias_init="zeros")
optimizer = nn.Adam(network.trainable_params(), learning_rate=0.05)
inputs = (np.arange(48, dtype=np.float32).reshape(16, 3) * 7 % 23 - 11) / 8
dataset = ms.dataset.NumpySlicesDataset((inputs, inputs[:, :2] * 3), ["x", "y"], shuffle=True).batch(4)
model, explicit, implicit = ms.Model(network, nn.MSELoss(), optimizer), Explicit(), Implicit()
model.train(2, dataset, [Recorder(), explicit, implicit, baft_mindspore.BaftCallback(job="golden", model=model)])
record()
