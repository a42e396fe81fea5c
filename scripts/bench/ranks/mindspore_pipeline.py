"""One stage of the PanGu example's pipeline, on the auto-parallel harness. `_mindspore_pipeline.py` drives it."""

from __future__ import annotations

import json
import os
import sys
import time
from pathlib import Path

sys.path.append(str(Path(__file__).parents[2] / "examples"))

from mindspore_blocks import Blocks

# isort: split
import mindspore as ms
from mindspore import nn, ops
from mindspore.communication import get_group_size, init
from mindspore.nn.wrap.cell_wrapper import _VirtualDatasetCell
from mindspore.train import CheckpointConfig, Model, ModelCheckpoint
from pangu_ascend import PanGu, parallelize
from pangu_model import Config, decay_groups, text

from baft_mindspore import BaftCallback
from scripts.harness.auto_parallel import kernels


def simulate_device(net: PanGu, seconds: float) -> None:
    """Make each layer sleep for `seconds` in a forward pass, and twice as long in a backward pass.

    The network has no Softplus, so that operator and its gradient are free to become sleeping identities.
    """

    @kernels.register("Softplus", "SoftplusGrad")
    def sleep(call: kernels.Call) -> None:
        time.sleep(seconds if call.name == "Softplus" else 2 * seconds)
        call.outputs[0][:] = call.inputs[0]

    for block in list(net.layers)[1:]:
        block.narrow.activation, block.narrow.activation_flag = ops.Softplus(), True


def main() -> None:
    """Train according to the JSON spec in argv[1], until the parent ends this process."""
    spec = json.loads(sys.argv[1])
    os.chdir(spec["scratch"])
    ms.set_device("Ascend")
    ms.set_context(mode=ms.GRAPH_MODE)
    init()
    ms.set_seed(7)
    stages = get_group_size()
    ms.set_auto_parallel_context(parallel_mode="semi_auto_parallel", pipeline_stages=stages, full_batch=True)
    config = Config(width=spec["width"], layers=stages, length=2)  # short sequences need little CPU time
    net = PanGu(config)
    parallelize(net, stages, 1, 1)
    simulate_device(net, spec["forward"])
    optimizer = nn.AdamWeightDecay(decay_groups(net.trainable_params(), 0.1), 1e-4)
    model = Model(_VirtualDatasetCell(nn.PipelineCell(net, spec["micro_batches"])), optimizer=optimizer)
    baft = BaftCallback(spec["job"], model) if spec["job"] else None
    directory = f"rank{os.environ['RANK_ID']}"
    options = {"keep_checkpoint_max": 1, "integrated_save": False, "format": "safetensors"}
    savers = {
        name: ModelCheckpoint(name, f"{directory}/{name}", CheckpointConfig(async_save=mode, **options))
        for name, mode in (("model_checkpoint", False), ("async_model_checkpoint", "thread"))
    }
    blocks = Blocks(savers, directory)
    model.train(100, text(config.length, spec["micro_batches"]), callbacks=[blocks, baft] if baft else [blocks])


if __name__ == "__main__":
    main()
