"""Train TorchRec models with sharded tables. Each case is its own job, named "<plan>-<fused optimizer>[-<variant>]"."""

from __future__ import annotations

from typing import Any

import torch
import torch.distributed as dist
import torchrec
from fbgemm_gpu.split_embedding_configs import EmbOptimType
from torch import nn
from torch.distributed.optim import _apply_optimizer_in_backward
from torchrec.distributed import DistributedModelParallel
from torchrec.distributed import sharding_plan as sharding
from torchrec.distributed.embeddingbag import EmbeddingBagCollectionSharder
from torchrec.distributed.types import ShardedTensor, ShardingEnv, ShardingPlan, ShardingStrategy
from torchrec.models.dlrm import DLRM
from torchrec.modules.feature_processor_ import PositionWeightedModule
from torchrec.modules.fp_embedding_modules import FeatureProcessedEmbeddingBagCollection
from torchrec.optim import RowWiseAdagrad
from torchrec.optim.clipping import GradientClipping, GradientClippingOptimizer
from torchrec.optim.keyed import CombinedOptimizer, KeyedOptimizerWrapper, OptimizerWrapper
from torchrec.optim.optimizers import in_backward_optimizer_filter
from torchrec.optim.warmup import WarmupOptimizer, WarmupPolicy, WarmupStage

import baft_torch
from baftd.errors import BaftError
from tests.support.framework_jobs import digest, kill_self, options, report
from tests.support.held_copies import held_copies

ROWS, DIM, BATCH = 1001, 16, 4
SAVED, STEPS = 3, 6
FUSED = {"sgd": torch.optim.SGD, "adagrad": torch.optim.Adagrad, "rowwise": RowWiseAdagrad}
PLANS = {
    "all": ["table", "row", "column", "columns", "table_column", "table_row", "replicated"],
    "rows": ["table", "row", "table_row"],
    "sequence": ["table", "row", "column", "replicated"],
    "one": ["table"],
    "grid": ["grid"],
}


def placement(table: str) -> Any:
    if table == "replicated":
        return sharding.data_parallel()
    if dist.get_world_size() == 1:
        return sharding.table_wise(0)
    return {
        "table": sharding.table_wise(1),
        "row": sharding.row_wise(),
        "column": sharding.column_wise([1, 0]),
        "columns": sharding.column_wise([0, 1, 0, 1]),
        "table_column": sharding.column_wise([0, 1]),
        "table_row": sharding.table_row_wise(0),
        "grid": sharding.grid_shard([0]),
    }[table]


class Sequences(nn.Module):
    def __init__(self, tables: nn.Module) -> None:
        super().__init__()
        self.tables, self.head = tables, nn.Linear(DIM, 1)

    def forward(self, dense: torch.Tensor, sparse: Any) -> torch.Tensor:
        found = self.tables(sparse)
        return self.head(sum(found[key].values() for key in PLANS["sequence"]))


class Training:
    def __init__(self, case: str, seed: int) -> None:
        plan, fused, self.variant, *_ = [*case.split("-"), ""]
        self.case, self.keys = case, PLANS[plan]
        torch.manual_seed(seed)
        data_type = torchrec.DataType.FP16 if self.variant == "half" else torchrec.DataType.FP32
        config = torchrec.EmbeddingConfig if plan == "sequence" else torchrec.EmbeddingBagConfig
        configs = [config(ROWS, DIM, key, data_type, [key]) for key in self.keys]
        if plan == "sequence":
            tables = torchrec.EmbeddingCollection(configs, device=torch.device("meta"))
            module, path = Sequences(tables), "tables"
        else:
            tables = torchrec.EmbeddingBagCollection(configs, device=torch.device("meta"))
            module, path = DLRM(tables, 4, [DIM], [8, 1]), "sparse_arch.embedding_bag_collection"
        _apply_optimizer_in_backward(FUSED[fused], tables.parameters(), {"lr": 0.1})
        placements = {key: placement(key) for key in self.keys}
        placed = sharding.construct_module_sharding_plan(tables, placements, device_type="cpu")
        if "table_column" in placed and dist.get_world_size() > 1:
            placed["table_column"].sharding_type = "table_column_wise"
        if self.variant == "cached":
            placed["table"].compute_kernel = "fused_uvm_caching"
        plans, sharders, env = {path: placed}, None, None
        if self.variant == "ema":
            for param in tables.parameters():
                del param._optimizer_classes, param._optimizer_kwargs
            sharders = [EmbeddingBagCollectionSharder({"optimizer": EmbOptimType.EMAINPLACE_ROWWISE_ADAGRAD})]
        elif self.variant == "processed":
            weighted = torchrec.EmbeddingBagCollection(configs, is_weighted=True, device=torch.device("meta"))
            module.processed = FeatureProcessedEmbeddingBagCollection(weighted, {"table": PositionWeightedModule(4)})
            plans["processed"] = placed
        elif self.variant == "fully":
            plans[path] = sharding.construct_module_sharding_plan(
                tables, {"table": sharding.table_wise(0)}, local_size=1, world_size=1, device_type="cpu"
            )
            env = ShardingEnv.from_process_group(dist.new_subgroups(1)[0])
            env.sharding_strategy = ShardingStrategy.FULLY_SHARDED
            for shard in plans[path]["table"].sharding_spec.shards:
                shard.placement._rank = dist.get_rank()
        self.model = DistributedModelParallel(module, env, plan=ShardingPlan(plans), sharders=sharders)
        self._build_optimizer()

    def _build_optimizer(self) -> None:
        params = dict(in_backward_optimizer_filter(self.model.named_parameters()))
        dense = KeyedOptimizerWrapper(params, lambda each: torch.optim.Adam(each, 0.01))
        stages = [WarmupStage(WarmupPolicy.LINEAR, max_iters=10, value=0.1)]
        fused = self.model.fused_optimizer
        if self.variant == "warmup":
            clipped = GradientClippingOptimizer(dense, GradientClipping.NORM)
            fused, dense = WarmupOptimizer(fused, stages), WarmupOptimizer(clipped, stages, param_name="dense")
        elif self.variant == "wrapped":
            fused = type("Custom", (OptimizerWrapper,), {})(fused)
        self.optimizer = CombinedOptimizer([fused, dense])
        self.extra = {}
        if self.variant == "scheduled":
            self.extra["lr"] = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.8)

    def attach(self) -> baft_torch.Checkpointer:
        model = nn.Sequential(self.model) if self.variant == "nested" else self.model
        return baft_torch.attach(model, self.optimizer, job=self.case, extra=self.extra, strict=True)

    def step(self, step: int) -> str:
        draw = torch.Generator().manual_seed(2 * step + dist.get_rank())
        ids = 97 * torch.randint(1, 10, (BATCH * len(self.keys),), generator=draw)
        sparse = torchrec.KeyedJaggedTensor.from_lengths_sync(self.keys, ids, torch.ones_like(ids, dtype=torch.int32))
        loss = (self.model(torch.rand(BATCH, 4, generator=draw), sparse) - 1).square().mean()
        loss.backward()
        self.optimizer.step()
        self.optimizer.zero_grad()
        for scheduler in self.extra.values():
            scheduler.step()
        return loss.item().hex()

    def digests(self) -> dict[str, str]:
        """Hash each global tensor, as assembled from TorchRec's own state dicts."""
        tensors = dict(self.model.state_dict())
        for name, state in self.optimizer.state_dict()["state"].items():
            tensors |= {f"{name}/{key}": value for key, value in state.items() if key != "warmup"}
        shards = [
            (name, value.size(), shard.metadata.shard_offsets, shard.tensor.clone())
            for name, value in tensors.items()
            if isinstance(value, ShardedTensor)
            for shard in value.local_shards()
        ]
        ranks: list[Any] = [None] * dist.get_world_size()
        dist.all_gather_object(ranks, shards)
        found = {name: value for name, value in tensors.items() if not isinstance(value, ShardedTensor)}
        for name, size, offsets, shard in (each for rank in ranks for each in rank):
            box = tuple(slice(start, start + length) for start, length in zip(offsets, shard.shape, strict=True))
            found.setdefault(name, shard.new_zeros(size))[box] = shard
        return {name: digest({"": value}) for name, value in found.items()}


def crash(case: str) -> dict[str, Any]:
    """Return the results of a run without baftd. Then train a job whose last snapshot overlaps the following step."""
    plain = Training(case, 0)
    for step in range(SAVED):
        plain.step(step)
    expected = {"saved": plain.digests(), "losses": [plain.step(step) for step in range(SAVED, STEPS)]}
    training = Training(case, 0)
    ckpt = training.attach()
    with held_copies():
        for step in range(ckpt.resume(), SAVED):
            training.step(step)
            assert ckpt._session.settle(30)
            ckpt.step()
        training.step(SAVED)
    assert ckpt._session.settle(30)
    return expected | {"final": plain.digests()}


def resume(case: str, *, reshard: bool) -> dict[str, Any] | str:
    training = Training(case, 1)
    try:
        with training.attach() as ckpt:
            assert ckpt.resume(reshard=reshard) == SAVED
            found = {"saved": training.digests(), "losses": []}
            for step in range(SAVED, STEPS):
                found["losses"].append(training.step(step))
                assert ckpt._session.settle(30)
                ckpt.step()
    except BaftError as error:
        return str(error)
    return found | {"final": training.digests()}


def main() -> None:
    given = options()
    if given.get("alone"):
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    else:
        dist.init_process_group("gloo")
    if given["mode"] != "crash":
        report(**{case: resume(case, reshard=given["mode"] == "reshard") for case in given["cases"]})
        dist.barrier()
        return
    report(**{case: crash(case) for case in given["cases"]})
    dist.barrier()
    kill_self()
