"""A small PanGu on Ascend with MindSpore: semi-automatic parallelism, pipeline stages and `Model.train`.

    baftd start    # on each node
    msrun --worker_num=8 --local_worker_num=8 --join=True --log_dir=logs scripts/examples/pangu_ascend.py

The eight devices form 2 pipeline stages x 2 data-parallel replicas x 2 tensor-parallel shards. Kill the job at any
time and rerun it to resume. Only the lines marked `# baftd` are specific to baftd. `sink_size=1` allows a snapshot at
every step; with a larger value, MindSpore returns to the host only once per `sink_size` steps.

This script has not been run on Ascend hardware. The tests train its network for a few steps on one CPU. The pipeline,
sharding and loss scaling were compiled for eight devices, but not executed.
"""

from __future__ import annotations

import argparse
from typing import Any

import mindspore as ms
from mindspore import nn
from mindspore.amp import DynamicLossScaleManager
from mindspore.communication import init
from mindspore.nn.wrap.cell_wrapper import _VirtualDatasetCell
from mindspore.train import LossMonitor, Model, TimeMonitor
from pangu_model import Config, Head, WarmUpCosine, decay_groups, layers, text

from baft_mindspore import BaftCallback  # baftd

STAGES, REPLICAS, TENSOR_PARALLEL = 2, 2, 2
MICRO_BATCHES, MICRO_BATCH = 4, 8


class PanGu(nn.Cell):  # type: ignore[misc]
    """The full model, including the loss."""

    def __init__(self, config: Config) -> None:
        super().__init__()
        self.layers = nn.CellList(layers(config))
        self.head = Head(config)

    def construct(self, rows: Any) -> Any:
        """Return the next-token loss for tokens of shape (batch, length + 1)."""
        h = rows[:, :-1]
        for layer in self.layers:
            h = layer(h)
        return self.head(h, rows[:, 1:])


def parallelize(net: PanGu, stages: int, replicas: int, shards: int) -> None:
    """Assign each layer to a pipeline stage and set the sharding strategy of its matrices."""
    blocks = list(net.layers)[1:]
    net.layers[0].pipeline_stage = 0
    net.head.pipeline_stage = stages - 1
    for number, block in enumerate(blocks):
        block.pipeline_stage = number * stages // len(blocks)
        attention = block.attention
        for dense in (attention.query, attention.key, attention.value, block.wide):  # column parallel
            dense.matmul.shard(((replicas, 1), (shards, 1)))
            dense.bias_add.shard(((replicas, shards), (shards,)))
        for dense in (attention.out, block.narrow):  # row parallel
            dense.matmul.shard(((replicas, shards), (1, shards)))
            dense.bias_add.shard(((replicas, 1), (1,)))


def main() -> None:
    """Train on all devices of the job."""
    parser = argparse.ArgumentParser(description="A small PanGu on Ascend, with a snapshot at every step.")
    parser.add_argument("--job", default="pangu")
    parser.add_argument("--epochs", type=int, default=2)
    args = parser.parse_args()

    ms.set_context(mode=ms.GRAPH_MODE, device_target="Ascend")
    init()
    ms.set_auto_parallel_context(parallel_mode="semi_auto_parallel", pipeline_stages=STAGES, full_batch=True)
    ms.set_seed(7)

    config = Config(width=1024, layers=8, heads=16, length=1024)
    net = PanGu(config)
    parallelize(net, STAGES, REPLICAS, TENSOR_PARALLEL)
    data = text(config.length, REPLICAS * MICRO_BATCHES * MICRO_BATCH)
    steps = args.epochs * data.get_dataset_size()
    optimizer = nn.AdamWeightDecay(decay_groups(net.trainable_params(), 0.1), WarmUpCosine(3e-4, 200, steps))
    pipeline = _VirtualDatasetCell(nn.PipelineCell(net, MICRO_BATCHES))
    model = Model(pipeline, optimizer=optimizer, loss_scale_manager=DynamicLossScaleManager())
    callbacks = [
        TimeMonitor(),
        LossMonitor(),
        BaftCallback(job=args.job, model=model),  # baftd
    ]
    model.train(args.epochs, data, callbacks=callbacks, dataset_sink_mode=True, sink_size=1)


if __name__ == "__main__":
    main()
