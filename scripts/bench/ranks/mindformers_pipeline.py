"""One stage of a pipeline of MindFormers' Trainer and Llama, on the auto-parallel harness.

`_mindspore_pipeline.py` drives it. As in a user's job, only the configuration names baftd.
"""

from __future__ import annotations

import json
import os
import sys
import time
from pathlib import Path
from typing import Any

from mindspore_blocks import Blocks

import scripts.harness.mindformers_deepseek4  # noqa: F401
from scripts.harness.auto_parallel import kernels, transformer_kernels

# isort: split
import numpy as np
import yaml
from mindformers import CheckpointMonitor, MindFormerConfig, Trainer, build_context
from mindformers.tools.hub.hub import HubConstants
from mindspore.mindrecord import FileWriter

VOCABULARY, LENGTH, SAMPLES = 64, 2, 4096
COLUMNS = ["input_ids", "labels"]


def simulate_device(seconds: float) -> None:
    """Make each layer's activation sleep for `seconds` in a forward pass, and twice as long in a backward pass."""

    @kernels.register("SiLU", "SiLUGrad")
    def silu(call: kernels.Call) -> None:
        is_forward, x = call.name == "SiLU", call.inputs[-1]
        time.sleep(seconds if is_forward else 2 * seconds)
        sigmoid = 1 / (1 + np.exp(-x))
        call.outputs[0][:] = x * sigmoid if is_forward else call.inputs[0] * sigmoid * (1 + x * (1 - sigmoid))


def write_dataset(path: Path) -> dict[str, Any]:
    """Write random tokens, and return their dataset's configuration."""
    tokens = np.random.default_rng(0).integers(1, VOCABULARY, (SAMPLES, LENGTH + 1), np.int32)
    writer = FileWriter(str(path))
    writer.add_schema({name: {"type": "int32", "shape": [-1]} for name in COLUMNS})
    writer.write_raw_data([{"input_ids": sample[:-1], "labels": sample[1:]} for sample in tokens])
    writer.commit()
    loader = {"type": "MindDataset", "dataset_dir": str(path), "shuffle": True}
    return {"data_loader": loader, "input_columns": COLUMNS, "drop_remainder": True, "num_parallel_workers": 1}


def make_config(spec: dict[str, Any], dataset: dict[str, Any]) -> dict[str, Any]:
    """Return the configuration of a job for Ascend, with one layer per stage."""
    stages = int(os.environ["RANK_SIZE"])
    llama = {
        "type": "LlamaConfig", "num_layers": stages, "num_heads": 2, "hidden_size": spec["width"], "seq_length": LENGTH,
        "vocab_size": VOCABULARY, "compute_dtype": "float32", "param_init_type": "float32", "input_sliced_sig": True,
        "disable_lazy_inline": True,  # the CPU backend refuses it
    }  # fmt: skip
    baft = {"type": "BaftCheckpoint", "auto_register": "baft.BaftCheckpoint", "job": spec["job"]}
    return {
        "seed": 1,
        "output_dir": "output",
        "run_mode": "train",
        "use_parallel": True,
        "use_legacy": True,
        "load_checkpoint": "",
        "context": {"mode": 0, "device_target": "Ascend"},
        "parallel": {"parallel_mode": 1, "full_batch": True},
        "parallel_config": {
            "data_parallel": 1,
            "model_parallel": 1,
            "pipeline_stage": stages,
            "micro_batch_num": spec["micro_batches"],
        },
        "trainer": {"type": "CausalLanguageModelingTrainer", "model_name": "llama"},
        "runner_config": {"epochs": 100, "batch_size": 1, "sink_mode": True, "sink_size": 1},
        "runner_wrapper": {"type": "MFTrainOneStepCell", "scale_sense": 1.0, "use_clip_grad": True},
        "optimizer": {"type": "AdamW"},
        "lr_schedule": {"type": "CosineWithWarmUpLR", "learning_rate": 1e-4, "warmup_steps": 1, "total_steps": -1},
        "model": {"arch": {"type": "LlamaForCausalLM"}, "model_config": llama},
        "train_dataset": dataset,
        "train_dataset_task": {"type": "CausalLanguageModelDataset", "dataset_config": dataset},
        "callbacks": [{"type": "MFLossMonitor"}, *([baft] if spec["job"] else [])],
    }


def main() -> None:
    """Train according to the JSON spec in argv[1], until the parent ends this process."""
    spec = json.loads(sys.argv[1])
    os.chdir(spec["scratch"])
    directory = Path(f"rank{os.environ['RANK_ID']}").resolve()
    directory.mkdir()
    HubConstants.OM_MODULES_CACHE = str(directory / "modules")
    transformer_kernels.install()
    simulate_device(spec["forward"])
    file = directory / "train.yaml"
    file.write_text(yaml.safe_dump(make_config(spec, write_dataset(directory / "tokens.mindrecord"))))
    config = MindFormerConfig(str(file))
    build_context(config)
    options = {"keep_checkpoint_max": 1, "async_save": True, "checkpoint_format": "safetensors"}
    savers = {"async_model_checkpoint": CheckpointMonitor(directory=str(directory), **options)}
    Trainer(config, callbacks=[Blocks(savers, str(directory))]).train()


if __name__ == "__main__":
    main()
