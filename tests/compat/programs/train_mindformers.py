"""Train with `mindformers.Trainer` for two epochs of four steps, with a dynamic loss scale."""

from pathlib import Path

import mindspore as ms
import numpy as np
import yaml
from mindformers import MindFormerConfig, PretrainedConfig, PreTrainedModel, Trainer, build_context
from mindformers.tools.register import MindFormerModuleType, MindFormerRegister
from mindformers.wrapper import MFTrainOneStepCell
from mindspore import nn, ops
from mindspore.mindrecord import FileWriter
from recording import Recording

from baft_mindspore.integrations.mindformers import BaftCheckpoint

VOCABULARY, WIDTH = 5, 2
run = Recording()


@MindFormerRegister.register(MindFormerModuleType.CONFIG)
class TinyConfig(PretrainedConfig):
    pass


@MindFormerRegister.register(MindFormerModuleType.MODELS)
class TinyModel(PreTrainedModel):
    config_class = TinyConfig

    def __init__(self, config, **kwargs):
        super().__init__(config, auto_prefix=True)
        self.embedding = nn.Embedding(VOCABULARY, WIDTH)
        self.head = nn.Dense(WIDTH, VOCABULARY, has_bias=False)
        self.loss = nn.SoftmaxCrossEntropyWithLogits(sparse=True, reduction="mean")

    def construct(self, input_ids):
        logits = self.head(self.embedding(input_ids[:, :-1]).reshape(-1, WIDTH))
        return self.loss(logits, input_ids[:, 1:].reshape(-1))


@MindFormerRegister.register(MindFormerModuleType.WRAPPER)
class CpuTrainOneStepCell(MFTrainOneStepCell):
    """Replaces the overflow operators, which the CPU lacks."""

    def start_overflow_check(self, loss, scale):
        return scale * 1, scale

    def get_overflow_status(self, scale, gradients):
        return ops.depend(scale > 5000, gradients)


class Recorder(ms.Callback):
    def on_train_step_begin(self, run_context):
        network = run_context.original_args().network
        parameters = (*network.get_parameters(), *network.optimizer.get_parameters())
        state = {parameter.name: parameter.asnumpy().ravel().tolist() for parameter in parameters}
        run.record(int(network.optimizer.global_step.asnumpy().item()), state)

    on_train_end = on_train_step_begin


writer = FileWriter("tokens.mindrecord", overwrite=True)
writer.add_schema({"input_ids": {"type": "int32", "shape": [-1]}})
tokens = np.arange(40, dtype=np.int32).reshape(8, 5) ** 2 % 11 % VOCABULARY
writer.write_raw_data([{"input_ids": row} for row in tokens])
writer.commit()
dataset = {
    "data_loader": {"type": "MindDataset", "dataset_dir": "tokens.mindrecord", "shuffle": True},
    "input_columns": ["input_ids"], "drop_remainder": True, "seed": 1,
}  # fmt: skip
scaler = {"type": "DynamicLossScaleUpdateCell", "loss_scale_value": 16, "scale_factor": 2, "scale_window": 3}
options = {
    "seed": 1,
    "output_dir": "output",
    "run_mode": "train",
    "use_parallel": False,
    "load_checkpoint": "",
    "resume_training": False,
    "context": {"mode": ms.PYNATIVE_MODE, "device_target": "CPU"},
    "trainer": {"type": "CausalLanguageModelingTrainer", "model_name": "tiny"},
    "runner_config": {"epochs": 2, "batch_size": 2, "sink_mode": False},
    "runner_wrapper": {"type": "CpuTrainOneStepCell", "scale_sense": scaler},
    "optimizer": {"type": "AdamW"},
    "lr_schedule": {"type": "LinearWithWarmUpLR", "learning_rate": 0.05, "warmup_steps": 2, "total_steps": 10},
    "model": {
        "arch": {"type": "TinyModel"},
        "model_config": {"type": "TinyConfig", "seq_length": 4, "vocab_size": VOCABULARY, "hidden_size": WIDTH},
    },
    "train_dataset": dataset,
    "train_dataset_task": {"type": "CausalLanguageModelDataset", "dataset_config": dataset},
    "callbacks": [{"type": "MFLossMonitor"}],
}
Path("train.yaml").write_text(yaml.safe_dump(options))
config = MindFormerConfig("train.yaml")
build_context(config)
Trainer(config, callbacks=[Recorder(), BaftCheckpoint(job="golden")]).train()
