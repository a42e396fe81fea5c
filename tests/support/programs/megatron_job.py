"""Train a tiny Megatron-Core GPT with Megatron's own DDP, optimizers and schedules, on a CPU over gloo."""

from __future__ import annotations

import gc
import inspect
import os
from collections.abc import Iterator
from contextlib import nullcontext
from typing import Any

import scripts.harness.megatron_cpu_shim  # noqa: F401

# isort: split
import torch
import torch._dynamo  # The first optimizer imports it, which is slow. This way the zygote does so once.
import torch.distributed as dist
from megatron.core import package_info, parallel_state
from megatron.core.dist_checkpointing.mapping import ShardedTensor, ShardedTensorFactory
from megatron.core.distributed import DistributedDataParallel, DistributedDataParallelConfig, finalize_model_grads
from megatron.core.models.gpt import GPTModel
from megatron.core.models.gpt.gpt_layer_specs import get_gpt_layer_local_spec
from megatron.core.optimizer import OptimizerConfig, distrib_optimizer, get_megatron_optimizer
from megatron.core.optimizer_param_scheduler import OptimizerParamScheduler
from megatron.core.pipeline_parallel import get_forward_backward_func, p2p_communication, schedules
from megatron.core.pipeline_parallel.schedules import forward_step
from megatron.core.tensor_parallel import ColumnParallelLinear, get_cuda_rng_tracker, model_parallel_cuda_manual_seed
from megatron.core.transformer import TransformerConfig
from megatron.core.transformer.module import Float16Module
from megatron.core.transformer.moe import moe_utils
from megatron.core.transformer.utils import make_sharded_object_for_checkpoint
from megatron.core.utils import make_tp_sharded_tensor_for_checkpoint

import baft_torch
from baft_torch.integrations.megatron import attach
from baftd.errors import BaftError
from baftd.scheduling.events import EventKind, unpack_events
from tests.support.framework_jobs import digest, kill_self, options, report

moe_utils.te_general_gemm = None  # Megatron-Core 0.16.1 leaves this name undefined without Transformer Engine.
# Without Transformer Engine, this raises in 0.12.1 even if no parameter is in FP8. MindSpeed also replaces it.
distrib_optimizer.quantize_param_shard = lambda *_: None

HAS_VP_STAGE = "vp_stage" in inspect.signature(GPTModel).parameters
COMMUNICATOR = getattr(p2p_communication, "P2PCommunicator", p2p_communication)
VOCABULARY, SEQUENCE, BATCH, MICRO_BATCHES = 32, 8, 2, 2
DEFAULTS = {
    "job": "", "steps": 6, "kill": None, "commit": True, "save": None, "reshard": False, "rank_local": [],
    "tp": 1, "pp": 1, "vpp": None, "ep": 1, "distributed": False, "overlap": False, "bucket": 1500,
    "dtype": "float32", "experts": None, "vocabulary": VOCABULARY, "factory": "", "lr": 1e-2, "override": False,
    "layers": 2, "dump": "", "save_own": None, "load_own": False, "refusals": False, "average": False,
    "frozen": None,
}  # fmt: skip


class Trainer:
    """The objects that a Megatron training script builds, and its training step."""

    def __init__(self, args: dict[str, Any]) -> None:
        dtype = getattr(torch, args["dtype"])
        precision = {"fp16": dtype is torch.float16, "bf16": dtype is torch.bfloat16, "params_dtype": dtype}
        self.config = config = TransformerConfig(
            num_layers=args["layers"], hidden_size=16, ffn_hidden_size=24, num_attention_heads=2,
            gated_linear_unit=True,
            activation_func=torch.nn.functional.silu, add_bias_linear=not args["experts"], use_cpu_initialization=True,
            tensor_model_parallel_size=args["tp"], pipeline_model_parallel_size=args["pp"],
            virtual_pipeline_model_parallel_size=args["vpp"], expert_model_parallel_size=args["ep"],
            num_moe_experts=args["experts"], moe_token_dispatcher_type="allgather", pipeline_dtype=dtype,
            moe_router_enable_expert_bias=bool(args["experts"]), moe_router_score_function="sigmoid",
            finalize_model_grads_func=finalize_model_grads, **precision,
        )  # fmt: skip
        ddp = DistributedDataParallelConfig(
            use_distributed_optimizer=args["distributed"], overlap_param_gather=args["overlap"],
            overlap_grad_reduce=args["overlap"], bucket_size=args["bucket"], grad_reduce_in_fp32=True,
        )  # fmt: skip
        self.chunks = [self._chunk(args, ddp, stage) for stage in (range(args["vpp"]) if args["vpp"] else [None])]
        optimizer = OptimizerConfig(
            lr=args["lr"], min_lr=1e-4, use_distributed_optimizer=args["distributed"], initial_loss_scale=2.0**12,
            loss_scale_window=2, hysteresis=1, **precision,
        )  # fmt: skip
        optimizer.overlap_param_gather = args["overlap"]  # not a field in Megatron-Core 0.12
        self.optimizer = get_megatron_optimizer(optimizer, self.chunks)
        self.scheduler = OptimizerParamScheduler(
            self.optimizer, init_lr=1e-3, max_lr=args["lr"], min_lr=1e-4, lr_warmup_steps=2, lr_decay_steps=10,
            lr_decay_style="cosine", start_wd=0.01, end_wd=0.1, wd_incr_steps=10, wd_incr_style="linear",
            override_opt_param_scheduler=args["override"], use_checkpoint_opt_param_scheduler=not args["override"],
        )  # fmt: skip
        config.grad_scale_func = self.optimizer.scale_loss
        if args["overlap"]:
            config.no_sync_func = [chunk.no_sync for chunk in self.chunks] if args["vpp"] else self.chunks[0].no_sync
        self._overlap = args["overlap"]
        self.average = self._chunk(args, ddp, None).module if args["average"] else None
        """A moving average of the model, which is sharded in the same way."""
        self.updated: list[bool] = []

    def _chunk(self, args: dict[str, Any], ddp: Any, stage: int | None) -> Any:
        selected = _select_chunk(stage)
        model = GPTModel(
            self.config, get_gpt_layer_local_spec(num_experts=args["experts"]), args["vocabulary"], SEQUENCE,
            pre_process=parallel_state.is_pipeline_first_stage(ignore_virtual=False, **selected),
            post_process=parallel_state.is_pipeline_last_stage(ignore_virtual=False, **selected),
            share_embeddings_and_output_weights=True, **selected,
        )  # fmt: skip
        for layer in model.decoder.layers:
            linear = layer.self_attention.linear_qkv
            linear.__class__, linear.calls, linear.factory = CustomLinear, 1000 * layer.layer_number, args["factory"]
            if args["frozen"] is not None:
                layer.mlp.linear_fc2.weight.requires_grad_(False).mul_(args["frozen"])
        if self.config.fp16 or self.config.bf16:
            model = Float16Module(self.config, model)
        return DistributedDataParallel(self.config, ddp, model)

    def train_step(self, step: int) -> None:
        for chunk in self.chunks:
            chunk.zero_grad_buffer()
        self.optimizer.zero_grad()
        # An fp16 job overflows in its third step, which skips the update and halves the loss scale.
        factor = 1e9 if self.config.fp16 and step == 2 else 1.0

        def forward(data: Iterator[torch.Tensor], model: Any) -> Any:
            tokens = next(data)
            mask = torch.ones(1, 1, SEQUENCE, SEQUENCE, dtype=torch.bool).triu(1)
            losses = model(tokens[:, :-1], torch.arange(SEQUENCE).expand(BATCH, -1), mask, labels=tokens[:, 1:])
            return losses, lambda output: (factor * output.float().mean(), {})

        data = [_batches(step) for _ in self.chunks]
        get_forward_backward_func()(
            forward_step_func=forward, data_iterator=data, model=self.chunks, num_microbatches=MICRO_BATCHES,
            seq_length=SEQUENCE, micro_batch_size=BATCH, forward_only=False,
        )  # fmt: skip
        self.updated.append(self.optimizer.step()[0])
        if self.updated[-1]:
            self.scheduler.step(1)
        if self.average is not None:
            for average, param in zip(self.average.parameters(), self.chunks[0].parameters(), strict=True):
                average.data.lerp_(param.data, 0.5)

    def gather_parameters(self) -> None:
        if self._overlap:
            for chunk in self.chunks:
                chunk.start_param_sync(force_sync=True)

    def summary(self) -> dict[str, Any]:
        """Return what must be equal on this rank after an interrupted and an uninterrupted run."""
        self.gather_parameters()
        tensors = {f"{i}.{k}": v for i, c in enumerate(self.chunks) for k, v in c.state_dict().items()}
        if self.average is not None:
            tensors.update({f"average.{k}": v for k, v in self.average.named_parameters()})
        calls = {name: tensors.pop(name) for name in list(tensors) if name.endswith("_extra_state")}
        for i, optimizer in enumerate(self.optimizer.chained_optimizers):
            for p, param in enumerate(optimizer.get_parameters()):
                tensors.update({f"{i}.{p}.{k}": v for k, v in {"main": param, **optimizer.state[param]}.items()})
        return {
            "tensors": digest(tensors), "calls": calls, "scheduler": self.scheduler.num_steps,
            "groups": [(group["lr"], group["weight_decay"]) for group in self.optimizer.param_groups],
            "scale": self.optimizer.get_loss_scale().item(),
        }  # fmt: skip

    def global_state(self) -> dict[str, Any]:
        """Assemble the global tensors from Megatron's own offsets, with NaN where this rank holds nothing."""
        self.gather_parameters()
        state: dict[str, Any] = {}
        chunks = [("", chunk) for chunk in self.chunks] + [("average.", self.average)] * (self.average is not None)
        for index, (prefix, chunk) in enumerate(chunks):
            _select_chunk(index)
            model = next(module for module in chunk.modules() if isinstance(module, GPTModel))
            for entry in model.sharded_state_dict().values():
                if not isinstance(entry, ShardedTensor | ShardedTensorFactory):
                    if entry.data is not None:
                        state[prefix + entry.unique_key] = torch.tensor(float(entry.data))
                    continue
                for kind, local in {"model": entry.data, **self._optimizer_state(entry.data)}.items():
                    if isinstance(entry, ShardedTensor):
                        pieces = [(entry, local)]
                    else:
                        pieces = [(each, each.data) for each in entry.build_fn(entry.key, local, 0, None)]
                    for piece, data in pieces:
                        key = f"{prefix}{kind}.{piece.key}"
                        whole = state.setdefault(key, torch.full(piece.global_shape, torch.nan))
                        for axis, size in enumerate((1,) * piece.prepend_axis_num + tuple(piece.local_shape)):
                            whole = whole.narrow(axis, piece.global_offset[axis], size)
                        whole.copy_(data.detach())
        return state

    def _optimizer_state(self, param: torch.Tensor) -> dict[str, torch.Tensor]:
        """Return the main parameter and the moments of `param`, in its shape."""
        state = {}
        for optimizer in self.optimizer.chained_optimizers:
            main, span = getattr(param, "main_param", param), slice(None)
            if param in getattr(optimizer, "model_param_gbuf_map", ()):
                owned = optimizer._get_model_param_range_map(param)["param"]
                main = optimizer._get_main_param_and_optimizer_states(param)["param"]
                span = slice(owned.start, owned.end)
            if main is not None and main in optimizer.state:
                for key in ("main", "exp_avg", "exp_avg_sq"):
                    state[key] = torch.full(param.shape, torch.nan)
                    state[key].view(-1)[span] = optimizer.state[main].get(key, main).detach().view(-1)
        return state

    def save_own_checkpoint(self, step: int) -> None:
        states = [each.state_dict() for each in (self.chunks[0], self.optimizer, self.scheduler)]
        torch.save((step, states, (torch.get_rng_state(), get_cuda_rng_tracker().get_states())), "megatron.pt")

    def load_own_checkpoint(self) -> int:
        step, states, rng = torch.load("megatron.pt")
        for each, state in zip((self.chunks[0], self.optimizer, self.scheduler), states, strict=True):
            each.load_state_dict(state)
        torch.set_rng_state(rng[0])
        get_cuda_rng_tracker().set_states(rng[1])
        return int(step)


class CustomLinear(ColumnParallelLinear):  # type: ignore[misc]
    """Has an `_extra_state` that changes in training, like the FP8 statistics of Transformer Engine's layers.

    With a `factory`, it saves its weight as two tensors ("split"), like Mamba, or as a copy, like `GroupedMLP`.
    With "added", its sharded state dict has an entry that `state_dict()` lacks.
    """

    calls: int
    factory: str

    def sharded_state_dict(self, prefix: str = "", sharded_offsets: Any = (), metadata: Any = None) -> Any:
        def build(key: str, tensor: torch.Tensor, *_: Any) -> list[Any]:
            pieces = tensor.detach().chunk(2) if self.factory == "split" else [tensor.detach().clone()]
            return [
                make_tp_sharded_tensor_for_checkpoint(piece, f"{key}.part{i}", prepend_offsets=sharded_offsets)
                for i, piece in enumerate(pieces)
            ]

        entries = super().sharded_state_dict(prefix, sharded_offsets, metadata)
        if self.factory == "added":
            key = f"{prefix}history"
            entries[key] = make_sharded_object_for_checkpoint([self.calls], key, sharded_offsets)
        elif self.factory:
            entries[f"{prefix}weight"] = ShardedTensorFactory(f"{prefix}weight", self.weight, build, torch.cat)
        return entries

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        self.calls += 1
        return super().forward(*args, **kwargs)

    def get_extra_state(self) -> int:
        return self.calls

    def set_extra_state(self, state: int) -> None:
        self.calls = state


def _select_chunk(stage: int | None) -> dict[str, int | None]:
    """Return the arguments that name a virtual stage. Megatron-Core 0.12 takes it from its global state instead."""
    if HAS_VP_STAGE:
        return {"vp_stage": stage}
    parallel_state.set_virtual_pipeline_model_parallel_rank(stage)
    return {}


def _batches(step: int) -> Iterator[torch.Tensor]:
    generator = torch.Generator().manual_seed(100 * step + parallel_state.get_data_parallel_rank())
    return iter(torch.randint(VOCABULARY, (MICRO_BATCHES, BATCH, SEQUENCE + 1), generator=generator))


def _events(ckpt: Any) -> dict[str, list[str]]:
    """Return the windows and operations of the current step."""
    events = sorted(unpack_events(ckpt._session.recorder.take()[0]), key=lambda event: event.begin)
    passes = [event for event in events if event.kind in (EventKind.FORWARD, EventKind.BACKWARD)]
    return {
        "windows": [EventKind(event.stage).name for event in events if event.kind is EventKind.WINDOW],
        "operations": [f"{event.stage}{event.kind.name[0]}{event.micro}" for event in passes],
    }


def _refusals(trainer: Trainer) -> dict[str, str]:
    """Return the error message for each unsupported use."""
    chunks, optimizer, scheduler = trainer.chunks, trainer.optimizer, trainer.scheduler
    messages = {}

    def refused(name: str, function: Any, *args: Any, resume: Any = None, **kwargs: Any) -> None:
        try:
            with function(*args, job="refused", **kwargs) as ckpt:
                ckpt.resume(**resume or {})
        except BaftError as error:
            messages[name] = f"{error.message} {error.hint}"

    refused("plain attach", baft_torch.attach, chunks, optimizer)
    refused("torch optimizer", attach, chunks, optimizer.optimizer)
    refused("torch model", attach, torch.nn.Linear(1, 1), optimizer)
    refused("other model", attach, trainer._chunk(DEFAULTS, chunks[0].ddp_config, None), optimizer)
    refused("no scheduler", attach, chunks, optimizer)
    refused("keep", attach, chunks, optimizer, scheduler=scheduler, resume={"keep": ("lr",)})
    refused("pattern", attach, chunks, optimizer, scheduler=scheduler, rank_local=["missing"])
    for config, name in (
        (optimizer.config, "optimizer_cpu_offload"),
        (optimizer.config, "use_precision_aware_optimizer"),
        (chunks[0].ddp_config, "fp8_param_gather"),
        (chunks[0].ddp_config, "use_megatron_fsdp"),
        (chunks[0].ddp_config, "use_custom_fsdp"),
        (chunks[0].ddp_config, "fp4_param_gather"),
        (optimizer.config, "optimizer_cuda_graph"),
        (trainer.config, "reuse_fp32_param"),
        (trainer.config, "swap_optimizer"),
    ):
        setattr(config, name, True)
        refused(name, attach, chunks, optimizer, scheduler=scheduler)
        setattr(config, name, False)
    return messages


def _train_with_plain_attach() -> dict[str, Any]:
    """Train with a torch optimizer and dropout from the RNG tracker, and return the tracker's next draw."""
    model = torch.nn.Linear(4, 4)
    optimizer = torch.optim.Adam(model.parameters())
    with baft_torch.attach(model, optimizer, job="plain") as ckpt:
        for _ in range(start := ckpt.resume(), 2):
            with get_cuda_rng_tracker().fork():
                torch.nn.functional.dropout(model(torch.ones(4))).sum().backward()  # type: ignore[no-untyped-call]
            optimizer.step()
            ckpt.step()
    with get_cuda_rng_tracker().fork():
        return {"start": start, "draw": torch.rand(1).item()}


def main() -> None:
    args: dict[str, Any] = {**DEFAULTS, **options()}
    if "RANK" in os.environ:
        dist.init_process_group("gloo")
    else:
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    parallel_state.initialize_model_parallel(args["tp"], args["pp"], args["vpp"], expert_model_parallel_size=args["ep"])
    model_parallel_cuda_manual_seed(1)
    if args.get("plain"):
        report(**_train_with_plain_attach())
        return
    trainer = Trainer(args)
    if args["refusals"]:
        report(**_refusals(trainer))
        return
    communicate = COMMUNICATOR._communicate
    start = trainer.load_own_checkpoint() if args["load_own"] else 0
    context: Any = nullcontext()
    events = {}
    if args["job"]:
        context = attach(
            trainer.chunks, trainer.optimizer, job=args["job"], scheduler=trainer.scheduler, audit=1,
            rank_local=args["rank_local"], extra={"average": trainer.average} if args["average"] else None,
        )  # fmt: skip
    with context as ckpt:
        if ckpt:
            assert forward_step is schedules.forward_step, "a schedule that imports it by name would not be observed"
            start = ckpt.resume(reshard=args["reshard"], iteration=start)
        if args["dump"] and start:
            torch.save(trainer.global_state(), f"{args['dump']}-{dist.get_rank()}.pt")
        for step in range(start, args["steps"]):
            trainer.train_step(step)
            if step + 1 == args["save_own"]:
                trainer.save_own_checkpoint(step + 1)
            if ckpt:
                if step + 1 == args["steps"]:
                    events = _events(ckpt)
                ckpt.step()
            if step + 1 == args["save"]:
                ckpt.save(durable=False)
            if step + 1 == args["kill"]:
                if args["commit"]:
                    ckpt.save(durable=False)
                    dist.barrier()
                kill_self()
        if args["dump"] and not start:
            torch.save(trainer.global_state(), f"{args['dump']}-{dist.get_rank()}.pt")
        result = {"start": start, "updated": trainer.updated, "state": trainer.summary()}
        if ckpt:
            result.update(steps=ckpt.steps, not_carried=ckpt.not_carried, torn=ckpt.counters.torn, **events)
    assert COMMUNICATOR._communicate is communicate
    assert forward_step is schedules.forward_step
    report(**result, versions=[package_info.__version__, torch.__version__.partition("+")[0]])
    dist.barrier()


gc.freeze()  # Otherwise each forked rank copies the pages of all imported objects at its first collection.
