"""Train with torchao's tensor subclasses and bitsandbytes' optimizers. Each case of a process is one job."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
import torchao.optim
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torchao.float8 import Float8LinearConfig, convert_to_float8_training, precompute_float8_dynamic_scale_for_fsdp
from torchao.prototype import quantized_training
from torchao.quantization import Float8WeightOnlyConfig, Int8WeightOnlyConfig, quantize_, to_nf4

import baft_torch
from baft_torch._device.tensors import plain_tensors
from baftd.errors import ModelMismatch
from tests.support.framework_jobs import digest, kill_self, options, report

STEPS, KILL = 4, 2


class NF4Linear(nn.Module):
    def __init__(self, weight: torch.Tensor) -> None:
        super().__init__()
        self.weight = nn.Parameter(to_nf4(weight.detach(), 32, 4), requires_grad=False)

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return inputs @ self.weight.get_original_weight().t()


def freeze(config: Any) -> Callable[[nn.Sequential], None]:
    return lambda model: quantize_(model[0].requires_grad_(False), config)


def float8(model: nn.Sequential) -> None:
    convert_to_float8_training(model, config=Float8LinearConfig(enable_fsdp_float8_all_gather=True, emulate=True))


WEIGHTS: dict[str, Callable[[nn.Sequential], object]] = {
    "plain": lambda model: None,
    "uneven": lambda model: model.append(nn.Linear(128, 65)),  # only one rank's shard has quantized state
    "int8": freeze(Int8WeightOnlyConfig()),
    "fp8": freeze(Float8WeightOnlyConfig()),
    "nf4": lambda model: setattr(model, "0", NF4Linear(model[0].weight)),
    "int8_training": lambda model: quantize_(model, quantized_training.int8_weight_only_quantized_training()),
    "float8_training": float8,
}


class Training:
    """One case, named "<weights>-<optimizer>" with an optional "-fsdp" or "-ddp"."""

    def __init__(self, case: str, seed: int) -> None:
        self.case = case
        weights, optimizer, *parallel = case.split("-")
        torch.manual_seed(seed)
        self.model: Any = nn.Sequential(nn.Linear(64, 128), nn.Tanh(), nn.Linear(128, 128))
        WEIGHTS[weights](self.model)
        if parallel == ["fsdp"]:
            fully_shard(self.model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
        elif parallel:
            self.model = nn.parallel.DistributedDataParallel(self.model)
        library: Any = torch.optim if optimizer == "AdamW" else torchao.optim
        if optimizer.startswith("bnb_"):
            import bitsandbytes

            library = bitsandbytes.optim
        params = [param for param in self.model.parameters() if param.requires_grad]
        self.optimizer = getattr(library, optimizer.removeprefix("bnb_"))(params, lr=0.01)

    def update(self) -> None:
        self.model(torch.randn(16, 64)).square().mean().backward()
        self.optimizer.step()
        self.optimizer.zero_grad()
        if self.case.startswith("float8_training"):
            precompute_float8_dynamic_scale_for_fsdp(self.model)

    def summary(self, *, full: bool = False) -> list[object]:
        """Return a digest of all state, and its classes. With `full`, gather the DTensors."""
        tensors = dict(self.model.state_dict())
        for index, state in enumerate(self.optimizer.state[p] for p in self.model.parameters() if p.requires_grad):
            tensors |= {f"{index}.{key}": torch.as_tensor(value) for key, value in state.items()}
        classes = sorted({type(getattr(each, "_local_tensor", each)).__name__ for each in tensors.values()})
        if full:
            tensors = {name: t.full_tensor() if hasattr(t, "full_tensor") else t for name, t in tensors.items()}
        return [digest(dict(leaf for name, t in tensors.items() for leaf in plain_tensors(t, name))), classes]


def run_case(case: str, mode: str) -> object:
    training = Training(case, seed=0 if mode in ("reference", "crash") else 9)
    if mode == "reference":
        for _ in range(STEPS):
            training.update()
        return training.summary()
    ckpt = baft_torch.attach(training.model, training.optimizer, job=case, strict=True, audit=1)
    try:
        first = ckpt.resume(reshard=mode == "reshard")
    except ModelMismatch as error:
        return str(error)
    assert first == (0 if mode == "crash" else KILL)
    for _ in range(first, {"crash": KILL, "resume": STEPS, "reshard": KILL}[mode]):
        training.update()
        ckpt.step()
        ckpt.save(durable=False)
    found = training.summary(full=mode != "resume" and "8bit-fsdp" not in case and "4bit-fsdp" not in case)
    if mode == "reshard":
        training.update()
    if mode != "crash":
        ckpt.close()
    return found


def run_trainer(optim: str, mode: str) -> object:
    import transformers

    from baft_torch.integrations.transformers import enable

    class Stop(transformers.TrainerCallback):
        def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
            steps.append(state.global_step)
            if mode == "crash" and state.global_step == KILL:
                baft.save(durable=False)
                kill_self()

    steps: list[int] = []
    torch.manual_seed(0)
    config = transformers.GPT2Config(vocab_size=64, n_positions=8, n_embd=64, n_layer=1, n_head=2)
    arguments = transformers.TrainingArguments(
        "output", max_steps=STEPS, per_device_train_batch_size=2, optim=optim, learning_rate=0.01, use_cpu=True,
        save_strategy="no", report_to=[], disable_tqdm=True,
    )  # fmt: skip
    data = [{"input_ids": row, "labels": row} for row in torch.randint(64, (16, 8))]
    trainer = transformers.Trainer(transformers.GPT2LMHeadModel(config), arguments, train_dataset=data)
    if mode != "reference":
        baft = enable(trainer, job=optim, strict=True)
    trainer.add_callback(Stop())
    trainer.train()
    assert steps[0] == (1 if mode == "reference" else KILL + 1)
    classes = {type(value).__name__ for state in trainer.optimizer.state.values() for value in state.values()}
    return [digest(trainer.model.state_dict()), sorted(classes)]


def main() -> None:
    arguments = options()
    if not arguments.get("compiled"):  # torchao compiles its update, which takes seconds for each shape
        torch.compiler.set_stance("force_eager")
    if "WORLD_SIZE" in os.environ:
        dist.init_process_group("gloo")
    run, mode = run_trainer if arguments.get("trainer") else run_case, arguments["mode"]
    report(**{case: run(case, mode) for case in arguments["cases"]})
    if dist.is_initialized():
        dist.barrier()
    if mode == "crash":
        kill_self()
