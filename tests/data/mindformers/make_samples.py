"""Write the MindFormers samples in this directory, with MindFormers 2.1.0 on a CPU.

    export PYTHONPATH=.venv/site-packages/mindformers
    python tests/data/mindformers/make_samples.py ckpt|safetensors|iteration|sharded

`sharded-1.8` needs mindformers-1.8 and mindspore-2.7 from .venv/site-packages first on the path.

The first three train a tiny model for 6 steps and save at steps 2, 4 and 6. The first updates overflow, so
`global_step` is lower than the step. A CPU cannot run a sharded job: `sharded` passes the layouts of four ranks to
MindFormers' metadata writer, and cuts the blocks with MindSpore's own slicing function.
"""

import os
import shutil
import sys
import tempfile
from pathlib import Path
from unittest import mock

import mindspore as ms
import numpy as np
import yaml
from mindformers import MindFormerConfig, PretrainedConfig, PreTrainedModel, Trainer, build_context
from mindformers.checkpoint import checkpoint, fully_parallel, metadata, sharded_tensor
from mindformers.checkpoint.utils import FileType, get_checkpoint_name
from mindformers.tools.register import MindFormerModuleType, MindFormerRegister
from mindformers.wrapper import MFTrainOneStepCell
from mindspore.parallel._tensor import _load_tensor

HERE = Path(__file__).resolve().parent


@MindFormerRegister.register(MindFormerModuleType.CONFIG)
class TinyConfig(PretrainedConfig):
    pass


@MindFormerRegister.register(MindFormerModuleType.MODELS)
class Tiny(PreTrainedModel):
    config_class = TinyConfig

    def __init__(self, config, **_):
        super().__init__(config, auto_prefix=True)
        self.embedding = ms.nn.Embedding(4, 2)
        self.head = ms.nn.Dense(2, 4)
        self.loss = ms.nn.SoftmaxCrossEntropyWithLogits(True, "mean")

    def construct(self, input_ids):
        return self.loss(self.head(self.embedding(input_ids[:, 0])), input_ids[:, 1])


@MindFormerRegister.register(MindFormerModuleType.WRAPPER)
class CpuTrainCell(MFTrainOneStepCell):
    """Replaces the overflow check, which needs an accelerator, with a limit on the loss scale."""

    def start_overflow_check(self, loss, scale):
        return scale * 1, scale

    def get_overflow_status(self, status, gradients):
        return ms.ops.depend(status > 5000, gradients)


def train(kind):
    output = Path.cwd() / "output"
    file_format = kind.replace("iteration", "safetensors")
    monitor = {"prefix": "tiny", "save_checkpoint_steps": 2, "checkpoint_format": file_format}
    scale = {"type": "DynamicLossScaleUpdateCell", "loss_scale_value": 16384, "scale_factor": 2, "scale_window": 100}
    model = {"type": "TinyConfig", "seq_length": 1, "vocab_size": 4, "hidden_size": 2, "num_layers": 1}
    config = {
        "seed": 1,
        "output_dir": str(output),
        "run_mode": "train",
        "use_parallel": False,
        "use_legacy": True,
        "use_legacy_format": kind != "iteration",
        "context": {"mode": 0, "device_target": "CPU"},
        "trainer": {"type": "CausalLanguageModelingTrainer", "model_name": "tiny"},
        "runner_config": {"epochs": 2, "batch_size": 2, "sink_mode": False, "sink_size": 1},
        "runner_wrapper": {"type": "CpuTrainCell", "use_clip_grad": True, "scale_sense": scale},
        "optimizer": {"type": "AdamW"},
        "lr_schedule": {"type": "CosineWithWarmUpLR", "learning_rate": 0.01, "warmup_steps": 1, "total_steps": -1},
        "model": {"arch": {"type": "Tiny"}, "model_config": model},
        "train_dataset": {"data_loader": {"type": "GeneratorDataset"}, "input_columns": ["input_ids"], "batch_size": 2},
        "train_dataset_task": {"type": "CausalLanguageModelDataset", "dataset_config": {}},
        "callbacks": [{"type": "CheckpointMonitor", **monitor}],
    }
    Path("config.yaml").write_text(yaml.safe_dump(config))
    os.environ["LOCAL_DEFAULT_PATH"] = str(output)
    arguments = MindFormerConfig("config.yaml")
    build_context(arguments)
    tokens = np.random.default_rng(0).integers(0, 4, (6, 2), dtype=np.int32)
    Trainer(args=arguments, train_dataset=ms.dataset.NumpySlicesDataset(tokens, ["input_ids"]).batch(2)).train()
    shutil.copytree(output / "checkpoint", HERE / kind / "checkpoint", copy_function=shutil.copyfile)


def write_sharded(suffix):
    """Write step 8 of a 2 x 2 mesh with and without remove_redundancy. Each tensor is arange(16) as a 4 x 4 matrix."""
    mesh = ms.Layout((2, 2), ("dp", "tp"), [0, 1, 2, 3])
    layouts = {"w": mesh("None", "tp"), "both": mesh("tp", "dp"), "adam_m.w": mesh("dp", "tp")}
    full = ms.Tensor(np.arange(16, dtype=np.float32).reshape(4, 4))
    infos = {name: [layout, ms.float32, (4, 4)] for name, layout in layouts.items()}
    metas = {rank: sharded_tensor.get_sharded_tensor_from_strategy_metadata(infos, rank) for rank in range(4)}
    sides = {FileType.MODEL: {"w", "both"}, FileType.OPTIMIZER: {"adam_m.w"}}

    def save(directory, kind, index, count, rank, names):
        blocks = []
        for name in sorted(names):
            layout = layouts[name].to_dict()
            block = _load_tensor(full, list(layout["device_matrix"]), list(layout["tensor_map"]), rank_id=rank)
            blocks.append({"name": name, "data": ms.Tensor(np.ascontiguousarray(block))})
        path = get_checkpoint_name(str(directory), "tiny", index, count, kind)
        ms.save_checkpoint(blocks, path, format="safetensors")

    redundant, balanced = (HERE / (name + suffix) / "iteration_00000008" for name in ("sharded", "sharded_balanced"))
    for directory in (redundant, balanced):
        directory.mkdir(parents=True)
        checkpoint.CommonInfo(epoch_num=1, step_num=8, global_step=7).save_common(str(directory / "common.json"))
    plans = []
    for kind, names in sides.items():
        for rank in range(4):
            save(redundant, kind, rank, 4, rank, names)
        side = {rank: {name: tensors[name] for name in sorted(names)} for rank, tensors in metas.items()}
        if suffix:
            save_balanced_1_8(side, balanced, kind, save)
            continue
        _, assignment = fully_parallel._compute_balanced_assignment_on_rank0(side, 4)
        for index, (rank, blocks) in enumerate(assignment.items()):
            save(balanced, kind, index, len(assignment), rank, {block.split("'")[1] for block in blocks})
        plans.append((mock.Mock(full_assignment=assignment, total_files_num=len(assignment)), kind, None))
    with mock.patch.object(metadata, "get_group_size", return_value=4):
        checkpoint.save_metadata_json(metas, sides[FileType.MODEL], "tiny", str(redundant / "metadata.json"))
    if plans:
        fully_parallel.save_balanced_metadata(str(balanced.parent), 8, "tiny", plans, metas)


def save_balanced_1_8(tensors, directory, kind, save):
    """Write the files of one kind. MindFormers 1.8 adds their blocks to metadata.json separately."""
    with mock.patch.object(fully_parallel, "get_all_sharded_tensor", return_value=tensors):
        strategy = fully_parallel.BalancedSaveStrategy(None, "tiny", True, str(directory.parent), file_type=kind)
        assignment, count = strategy.apply_saving_parallelization(), strategy.get_total_files()
        for index, (rank, names) in enumerate(strategy._get_rank_params_mappings(assignment).items()):
            save(directory, kind, index, count, rank, names)
        strategy._save_metadata(assignment, 8)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        os.chdir(scratch)
        if sys.argv[1].startswith("sharded"):
            write_sharded(sys.argv[1].removeprefix("sharded"))
        else:
            train(sys.argv[1])
