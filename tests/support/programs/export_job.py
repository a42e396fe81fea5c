"""Train tiny Hugging Face models, and load their exports with the real libraries. `action` selects the function."""

from __future__ import annotations

import os
from typing import Any

import peft
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_state_dict, set_state_dict
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from transformers import AutoModelForCausalLM, GPT2Config, GPT2LMHeadModel, LlamaConfig, LlamaForCausalLM
from transformers.optimization import get_linear_schedule_with_warmup

import baft_torch
from baft_torch.integrations.dcp import CheckpointStore
from tests.support.framework_jobs import digest, options, report

TOKENS = torch.arange(16).reshape(2, 8)
SAVED_STEP, LAST_STEP = 3, 6


class Task(nn.Module):
    """Holds a model next to other modules, as a LightningModule does."""

    def __init__(self, net: nn.Module, teacher: nn.Module | None = None) -> None:
        super().__init__()
        self.net, self.teacher = net, teacher
        self.register_buffer("temperature", torch.ones(1))

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        return self.net(*args, **kwargs)


def build(kind: str, seed: int = 0) -> Any:
    torch.manual_seed(seed)
    tokens = {"vocab_size": 33, "bos_token_id": 0, "eos_token_id": 0}
    if kind == "llama":  # has non-persistent buffers
        config = LlamaConfig(hidden_size=16, intermediate_size=24, num_hidden_layers=1, num_attention_heads=2, **tokens)
        return LlamaForCausalLM(config).to(torch.bfloat16)
    no_dropout = {"resid_pdrop": 0.0, "embd_pdrop": 0.0, "attn_pdrop": 0.0}
    tied = kind != "gpt2_tied_by_hand"
    model = GPT2LMHeadModel(
        GPT2Config(n_positions=8, n_embd=16, n_layer=1, n_head=2, tie_word_embeddings=tied, **tokens, **no_dropout)
    )
    model.lm_head.weight = model.transformer.wte.weight
    return model


def add_lora(lora: str) -> Any:
    path = f"base-{os.environ.get('RANK', '0')}"
    build("llama").float().save_pretrained(path)
    model = AutoModelForCausalLM.from_pretrained(path)
    targets = {"r": 2, "target_modules": ["q_proj", "v_proj"], "task_type": "CAUSAL_LM"}
    if lora == "injected":
        model.add_adapter(peft.LoraConfig(**targets))
        return model
    if lora == "merged":
        return peft.get_peft_model(model, peft.LoraConfig(**targets)).merge_and_unload().requires_grad_()
    if lora == "inner":
        model.model.layers[0].mlp = peft.get_peft_model(
            model.model.layers[0].mlp, peft.LoraConfig(r=2, target_modules=["up_proj"])
        )
        return model
    if lora in ("plain", "unfreezing"):
        return peft.get_peft_model(model, peft.LoraConfig(**targets))
    model.resize_token_embeddings(40)
    model = peft.get_peft_model(model, peft.LoraConfig(use_dora=True, modules_to_save=["norm"], **targets))
    model.add_adapter("second", peft.LoraConfig(**targets))
    model.base_model.model.model.layers[0].mlp.up_proj.weight.requires_grad_()
    return model


def parallelize(model: Any, wrap: str) -> Any:
    if "WORLD_SIZE" in os.environ:
        dist.init_process_group("gloo")
    if wrap == "fsdp":
        for module in model.modules():
            if type(module).__name__ in ("GPT2Block", "LlamaDecoderLayer"):
                fully_shard(module)
        return fully_shard(model)
    if wrap == "ddp":
        return nn.parallel.DistributedDataParallel(model)
    if wrap == "nested":
        return Task(torch.compile(model, backend="eager"))
    if wrap == "distillation":
        return Task(model, build("llama").requires_grad_(False))
    return model


def make_optimizer(model: nn.Module) -> tuple[Any, Any]:
    trained = [each for each in model.parameters() if each.requires_grad]
    groups = [{"params": [each for each in trained if (each.dim() > 1) == matrix]} for matrix in (True, False)]
    groups[1]["weight_decay"] = 0.0
    optimizer = torch.optim.AdamW([group for group in groups if group["params"]], lr=0.01, betas=(0.8, 0.9))
    return optimizer, get_linear_schedule_with_warmup(optimizer, 1, 2 * LAST_STEP)


def run_step(model: nn.Module, optimizer: Any, scheduler: Any, step: int) -> None:
    tokens = (TOKENS + step + 3 * int(os.environ.get("RANK", "0"))) % 33
    model(tokens, labels=tokens).loss.backward()
    optimizer.step()
    scheduler.step()
    optimizer.zero_grad()


def weights_of(model: nn.Module) -> str:
    return digest({k: v.full_tensor() if isinstance(v, DTensor) else v for k, v in model.state_dict().items()})


def logits_of(model: nn.Module) -> str:
    with torch.no_grad():
        return digest({"logits": model.eval()(TOKENS).logits})


def train(kind: str = "gpt2", wrap: str = "", lora: str = "") -> None:
    """Train to `SAVED_STEP` with baftd, and on to `LAST_STEP` without it."""
    inner = add_lora(lora) if lora else build(kind)
    model = parallelize(inner, wrap)
    optimizer, scheduler = make_optimizer(model)
    serialize, calls = type(inner.config).to_json_string, []
    type(inner.config).to_json_string = lambda *args: calls.append(1) or serialize(*args)
    with torch.compiler.set_stance("force_eager"):
        with baft_torch.attach(model, optimizer, job="gpt", extra={"lr": scheduler}) as ckpt:
            inner.generation_config.max_new_tokens = 7  # trainers also edit configs after attaching
            for step in range(ckpt.resume(), SAVED_STEP):
                if lora == "unfreezing" and step == 1:
                    weight = inner.base_model.model.model.layers[0].mlp.up_proj.weight
                    optimizer.param_groups[0]["params"].append(weight.requires_grad_())
                run_step(model, optimizer, scheduler, step)
                ckpt.step()
                ckpt.save(durable=False)
        saved = {"weights": weights_of(inner), "logits": logits_of(inner) if lora else "", "serialized": len(calls)}
        for step in range(SAVED_STEP, LAST_STEP):
            run_step(model, optimizer, scheduler, step)
    report(**saved, final=weights_of(inner))


def from_pretrained(path: str) -> None:
    model, info = AutoModelForCausalLM.from_pretrained(path, output_loading_info=True)
    report(
        weights=weights_of(model),
        problems=[str(each) for found in info.values() for each in found],
        tied=model.lm_head.weight is model.get_input_embeddings().weight,
        max_new_tokens=model.generation_config.max_new_tokens,
    )


def compare_rounded(exact: str, rounded: str) -> None:
    model = AutoModelForCausalLM.from_pretrained(rounded, dtype="auto")
    expected = AutoModelForCausalLM.from_pretrained(exact).to(model.dtype).state_dict()
    equal = all(torch.equal(tensor, expected[name]) for name, tensor in model.state_dict().items())
    report(dtype=str(model.dtype), equal=equal)


def load_adapter(path: str, vocabulary: int = 33) -> None:
    base = AutoModelForCausalLM.from_pretrained(peft.PeftConfig.from_pretrained(path).base_model_name_or_path)
    torch.manual_seed(1)
    base.resize_token_embeddings(vocabulary)
    model = peft.PeftModel.from_pretrained(base, path)
    model.save_pretrained("resaved")
    report(logits=logits_of(model))


def dcp_load(path: str, wrap: str = "") -> None:
    """Load an export into a differently initialized model, and train to `LAST_STEP` without baftd."""
    inner = build("gpt2", seed=1)
    model = parallelize(inner, wrap)
    optimizer, scheduler = make_optimizer(model)
    weights, moments = get_state_dict(model, optimizer)
    state = {"model": weights, "optimizer": moments, "extra": {"lr": scheduler.state_dict()}, "step": 0}
    dcp.save(state, checkpoint_id="reference")
    keys = [set(dcp.FileSystemReader(each).read_metadata().planner_data.values()) for each in (path, "reference")]
    dcp.load(state, checkpoint_id=path)
    set_state_dict(model, optimizer, model_state_dict=state["model"], optim_state_dict=state["optimizer"])
    scheduler.load_state_dict(state["extra"]["lr"])
    loaded = weights_of(inner)
    for step in range(state["step"], LAST_STEP):
        run_step(model, optimizer, scheduler, step)
    report(step=state["step"], weights=loaded, final=weights_of(inner), other_keys=sorted(map(str, keys[0] ^ keys[1])))


def dcp_save(path: str) -> None:
    """Train without baftd, and save `SAVED_STEP` in the layouts of the DCP tutorial and of torchtitan."""
    model = parallelize(build("gpt2"), "fsdp")
    optimizer, scheduler = make_optimizer(model)
    for step in range(LAST_STEP):
        if step == SAVED_STEP:
            weights, moments = get_state_dict(model, optimizer)
            state = {"app": {"model": weights, "optim": moments}, "scheduler": scheduler.state_dict()}
            dcp.save({**state, "loader": range(3)}, checkpoint_id=f"{path}/nested")
            _, moments = get_state_dict(model, optimizer, options=StateDictOptions(flatten_optimizer_state_dict=True))
            state = {**weights, "optimizer": moments, "scheduler": scheduler.state_dict()}
            dcp.save({**state, "train_state": {"step": step}}, checkpoint_id=f"{path}/flat")
            saved = weights_of(model)
        run_step(model, optimizer, scheduler, step)
    report(weights=saved, final=weights_of(model))


def resume(wrap: str = "", reshard: bool = True) -> None:
    """Resume an imported step in a differently initialized model."""
    inner = build("gpt2", seed=1)
    model = parallelize(inner, wrap)
    optimizer, scheduler = make_optimizer(model)
    with baft_torch.attach(model, optimizer, job="gpt", extra={"lr": scheduler}) as ckpt:
        start = ckpt.resume(reshard=reshard)
        loaded = weights_of(inner)
        for step in ckpt.batches(range(LAST_STEP), epochs=1):
            run_step(model, optimizer, scheduler, step)
            ckpt.step()
    report(step=start, weights=loaded, final=weights_of(inner))


def resume_through_dcp() -> None:
    """Load the "nested" layout through baftd's storage reader, train, and save through its storage writer."""
    model = parallelize(build("gpt2", seed=1), "fsdp")
    optimizer, scheduler = make_optimizer(model)

    def state_dict() -> dict[str, Any]:
        weights, moments = get_state_dict(model, optimizer)
        return {"app": {"model": weights, "optim": moments}, "scheduler": scheduler.state_dict(), "loader": None}

    with CheckpointStore("gpt") as store:
        state = state_dict()
        dcp.load(state, storage_reader=store.reader())
        set_state_dict(model, optimizer, model_state_dict=state["app"]["model"], optim_state_dict=state["app"]["optim"])
        scheduler.load_state_dict(state["scheduler"])
        for step in range(store.resume_step, LAST_STEP):
            run_step(model, optimizer, scheduler, step)
        dcp.save(state_dict(), storage_writer=store.writer(LAST_STEP))
    model.config.save_pretrained("config")
    report(step=store.resume_step, loader=list(state["loader"]), final=weights_of(model))


def read_dcp(path: str) -> None:
    dcp_to_torch_save(path, "converted.pt")
    state = torch.load("converted.pt")
    report(weights=digest(state["app"]["model"]), last_epoch=state["scheduler"]["last_epoch"])


def unusual_tensors() -> dict[str, torch.Tensor]:
    values = torch.arange(24.0).reshape(4, 6)
    dtypes = (torch.bfloat16, torch.bool, torch.complex128, torch.float8_e4m3fn, torch.uint16, torch.int64)
    views = {"transposed": values.t(), "sliced": values[1:, ::2], "scalar": values[2, 2], "empty": values[:0]}
    return {**views, **{str(dtype).removeprefix("torch."): values.to(dtype) for dtype in dtypes}}


def save_unusual(path: str) -> None:
    dcp.save({"model": unusual_tensors(), "step": 1}, checkpoint_id=path)
    torch.serialization.set_crc32_options(False)
    dcp.save({"model": unusual_tensors(), "step": 1}, checkpoint_id=f"{path}-no-crc")


def load_unusual(path: str) -> None:
    expected = unusual_tensors()
    loaded = {name: torch.zeros(each.shape, dtype=each.dtype) for name, each in expected.items()}
    dcp.load({"model": loaded}, checkpoint_id=path)
    report(equal=digest(loaded) == digest(expected))


def main() -> None:
    arguments = options()
    globals()[arguments.pop("action")](**arguments)
    if dist.is_initialized():
        dist.barrier()
        dist.destroy_process_group()
