"""Fine-tune a tiny bitsandbytes model with LoRA through Trainer, and run the checks of `bitsandbytes_checks`."""

from __future__ import annotations

import os
from typing import Any
from unittest import mock

import peft
import torch
from transformers import (
    AutoModelForCausalLM,
    BitsAndBytesConfig,
    Qwen2Config,
    Qwen2ForCausalLM,
    Trainer,
    TrainingArguments,
    set_seed,
)

from baft_torch.integrations.transformers import BaftCallback, enable
from baftd.bootstrap import _baftd_hooks
from tests.support.framework_jobs import digest, options, report
from tests.support.programs import bitsandbytes_checks
from tests.support.programs.transformers_job import Script, masking_collate, samples

FOUR_BITS = {"load_in_4bit": True, "bnb_4bit_compute_dtype": torch.bfloat16}
QUANTIZATIONS: dict[str, dict[str, Any]] = {
    "nf4-double": FOUR_BITS | {"bnb_4bit_quant_type": "nf4", "bnb_4bit_use_double_quant": True},
    "fp4": FOUR_BITS | {"bnb_4bit_quant_type": "fp4"},
    "int8": {"load_in_8bit": True},
}


def load_base(quantization: str) -> Any:
    """Return a quantized model whose attention has biases, which bitsandbytes converts in the forward pass."""
    directory = f"base-{os.environ.get('RANK', 0)}"
    set_seed(0)
    sizes = {"hidden_size": 64, "intermediate_size": 128, "num_attention_heads": 2, "num_key_value_heads": 2}
    Qwen2ForCausalLM(Qwen2Config(vocab_size=32, num_hidden_layers=1, **sizes)).save_pretrained(directory)
    config = BitsAndBytesConfig(**QUANTIZATIONS[quantization])
    model = AutoModelForCausalLM.from_pretrained(directory, quantization_config=config, device_map="cpu")
    # On a CPU with AVX512-BF16, bitsandbytes repacks the weights at the first evaluation, and then cannot train them.
    for module in model.modules():
        if hasattr(module, "support_avx512bf16_for_cpu"):
            module.support_avx512bf16_for_cpu = False
    return model


def build_trainer(config: dict[str, Any]) -> Any:
    base = load_base(config["quantization"])
    # The larger matrices have enough elements for 8-bit optimizer state.
    lora = peft.LoraConfig(r=32, target_modules="all-linear", lora_dropout=0.1, task_type="CAUSAL_LM")
    args = {
        "output_dir": config["output"], "max_steps": 5, "per_device_train_batch_size": 2, "learning_rate": 0.01,
        "optim": "paged_adamw_8bit", "gradient_checkpointing": True, "logging_steps": 1, "save_strategy": "no",
        "gradient_checkpointing_kwargs": {"use_reentrant": False}, "eval_strategy": "steps", "eval_steps": 2,
        "report_to": [], "use_cpu": True, "disable_tqdm": True, "dataloader_pin_memory": False,
        **config.get("args", {}),
    }  # fmt: skip
    if config.get("trl"):
        from trl import SFTConfig, SFTTrainer

        from tests.support.programs.trl_job import build_dataset, build_tokenizer

        data = {"train_dataset": build_dataset(16, "text"), "eval_dataset": build_dataset(2, "text")}
        return SFTTrainer(base, SFTConfig(**args), processing_class=build_tokenizer(), peft_config=lora, **data)
    model = peft.get_peft_model(peft.prepare_model_for_kbit_training(base), lora)
    return Trainer(model, TrainingArguments(**args), masking_collate, samples(16, 1), samples(2, 2))


def adapter_digest(model: Any) -> str:
    return digest({key: value.float() for key, value in peft.get_peft_model_state_dict(model).items()})


class AttachedScript(Script):
    trainer: Any

    def on_train_begin(self, *args: Any, **kwargs: Any) -> None:
        super().on_train_begin(*args, **kwargs)
        self.baft = next((c for c in self.trainer.callback_handler.callbacks if isinstance(c, BaftCallback)), None)


def train(config: dict[str, Any]) -> None:
    _baftd_hooks.install()
    script = AttachedScript(config)
    trainer = script.trainer = build_trainer(config)
    if config["job"] and not config.get("enable", {}).get("auto"):
        enable(trainer, job=config["job"], **config.get("enable", {}))
    trainer.add_callback(script)
    with mock.patch("sys.argv", ["train.py"]):  # auto-attach identifies a training by its command line
        trainer.train()
    states = [value for each in trainer.optimizer.state.values() for value in each.values() if torch.is_tensor(value)]
    assert any(each.dtype == torch.uint8 for each in states)
    result = {
        "weights": digest(trainer.model.state_dict()),
        "adapter": adapter_digest(trainer.model),
        "optimizer": digest({str(i): each for i, each in enumerate(sorted(states, key=lambda t: digest({"": t})))}),
        "step": trainer.state.global_step,
        "losses": [entry.get("loss", entry.get("eval_loss")) for entry in trainer.state.log_history],
    }
    if torch.distributed.is_initialized():
        torch.distributed.barrier()
    report(result=result, starts=script.starts, steps=script.steps)


def main() -> None:
    config = options()
    if "check" in config:
        getattr(bitsandbytes_checks, config.pop("check"))(**config)
    elif "adapter" in config:
        report(
            adapter=adapter_digest(peft.PeftModel.from_pretrained(load_base(config["quantization"]), config["adapter"]))
        )
    else:
        train(config)
