"""Train TorchRec's DLRM on two ranks, with four kinds of sharding, a fused optimizer and a warm-up."""

import torch
import torch.distributed as dist
import torchrec
from recording import Recording
from summaries import SAMPLES, summarize
from torch.distributed.optim import _apply_optimizer_in_backward
from torchrec.distributed import DistributedModelParallel, sharding_plan
from torchrec.distributed.types import ShardedTensor, ShardingPlan
from torchrec.models.dlrm import DLRM
from torchrec.optim import RowWiseAdagrad
from torchrec.optim.keyed import CombinedOptimizer, KeyedOptimizerWrapper
from torchrec.optim.optimizers import in_backward_optimizer_filter
from torchrec.optim.warmup import WarmupOptimizer, WarmupPolicy, WarmupStage

import baft_torch

PLACEMENTS = {
    "table": sharding_plan.table_wise(1),
    "row": sharding_plan.row_wise(),
    "column": sharding_plan.column_wise([1, 0]),
    "replicated": sharding_plan.data_parallel(),
}


def build():
    configs = [torchrec.EmbeddingBagConfig(11, 8, name, feature_names=[name]) for name in PLACEMENTS]
    tables = torchrec.EmbeddingBagCollection(configs, device=torch.device("meta"))
    _apply_optimizer_in_backward(RowWiseAdagrad, tables.parameters(), {"lr": 0.1})
    placed = sharding_plan.construct_module_sharding_plan(tables, PLACEMENTS, local_size=2, device_type="cpu")
    plan = ShardingPlan({"sparse_arch.embedding_bag_collection": placed})
    model = DistributedModelParallel(DLRM(tables, 3, [8], [8, 1]), plan=plan)
    parameters = dict(in_backward_optimizer_filter(model.named_parameters()))
    dense = KeyedOptimizerWrapper(parameters, lambda each: torch.optim.SGD(each, 0.01, momentum=0.5))
    fused = WarmupOptimizer(model.fused_optimizer, [WarmupStage(WarmupPolicy.LINEAR, max_iters=10, value=0.1)])
    return model, CombinedOptimizer([fused, dense])


def describe(model, optimizer):
    tensors = dict(model.state_dict())
    for name, state in optimizer.state_dict()["state"].items():
        tensors |= {f"{name}/{key}": value for key, value in state.items() if key != "warmup"}
    for name in [name for name, value in tensors.items() if isinstance(value, ShardedTensor)]:
        tensors |= {f"{name}{one.metadata.shard_offsets}": one.tensor for one in tensors.pop(name).local_shards()}
    return summarize(tensors) | {"lr": [group["lr"] for group in optimizer.param_groups]}


def train(run):
    torch.manual_seed(int(run.args.hold))  # rows that no step updates must come from the checkpoint too
    model, optimizer = build()
    with baft_torch.attach(model, optimizer, job="golden") as ckpt:
        run.record(ckpt.resume(), describe(model, optimizer))
        for step in range(ckpt.steps + 1, run.args.steps + 1):
            ids = (torch.arange(16) * step + run.rank) % 10
            sparse = torchrec.KeyedJaggedTensor.from_lengths_sync([*PLACEMENTS], ids, torch.ones_like(ids).int())
            (model(SAMPLES[step : step + 4], sparse) - 1).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            ckpt.step()
            if step in run.args.save:
                ckpt.save()
            run.record(step, describe(model, optimizer))


recording = Recording()
dist.init_process_group("gloo", init_method=f"file://{recording.args.output}/store", rank=recording.rank, world_size=2)
train(recording)
dist.barrier()
dist.destroy_process_group()
