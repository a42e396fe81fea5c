"""Train with MindSpore: 2 epochs of 6 steps per stage."""

import os

import mindspore as ms
import numpy as np
import probe
from mindspore import nn
from mindspore.train import Callback, Model

options = probe.scenario()


class Probe(Callback):
    def __init__(self, stage, rank):
        super().__init__()
        self.stage, self.rank = stage, rank
        probe.handle_sigterm(self)

    def on_train_step_end(self, run_context):
        if self.stop:
            run_context.request_stop()

    def on_train_step_begin(self, run_context):
        probe.on_step(self.stage, int(run_context.original_args().cur_step_num), self.rank)


def main():
    ms.set_context(mode=ms.GRAPH_MODE if options.get("graph") else ms.PYNATIVE_MODE)
    rank = 0
    if options.get("world", 1) > 1:
        ms.communication.init()
        rank = ms.communication.get_rank()
    x = np.random.default_rng(0).normal(size=(96, 4)).astype(np.float32)
    for stage in range(options.get("stages", 1)):
        if options.get("skip_done") and probe.is_done(stage):
            continue
        if not (stage and options.get("same_trainer")):
            ms.set_seed(0)
            rows = x[24 * stage : 24 * stage + 24] if options.get("folds") else x[:24]
            dataset = ms.dataset.NumpySlicesDataset({"x": rows, "y": rows}, shuffle=True).batch(4)
            width = options.get("width", 8)
            network = nn.SequentialCell(nn.Dense(4, width), nn.ReLU(), nn.Dense(width, 4))
            optimizer = nn.Adam(network.trainable_params(), options.get("rates", [1e-2] * 4)[stage])
            model = Model(network, nn.MSELoss(), optimizer, metrics={"mae"})
        callbacks = Probe(stage, rank)
        if options.get("fault") == "attach":
            os.environ.update(RANK="5", WORLD_SIZE="2")
        if options.get("explicit"):
            from baft_mindspore import BaftCallback

            callbacks = [callbacks, BaftCallback(options["explicit"], model)]
        if options.get("fit"):
            valid = ms.dataset.NumpySlicesDataset({"x": x[-8:], "y": x[-8:]}, shuffle=False).batch(4)
            model.fit(2, dataset, valid, callbacks=callbacks)
        else:
            model.train(options.get("epochs", 2), dataset, callbacks, dataset_sink_mode=options.get("sink", False))
        probe.on_end(stage, (each.asnumpy() for each in network.trainable_params()), rank)


if __name__ == "__main__":
    main()
