"""Train TorchRec's DLRM on two ranks through a train pipeline, whose batches draw from the global RNG."""

import torch
import torch.distributed as dist
import torchrec
from recording import Recording
from summaries import SAMPLES, summarize
from torch.distributed.optim import _apply_optimizer_in_backward
from torch.utils.data import DataLoader
from torchrec.datasets.utils import Batch
from torchrec.distributed import DistributedModelParallel, sharding_plan
from torchrec.distributed.train_pipeline import TrainPipelineSparseDist
from torchrec.distributed.types import ShardedTensor, ShardingPlan
from torchrec.models.dlrm import DLRM, DLRMTrain
from torchrec.optim import RowWiseAdagrad
from torchrec.optim.keyed import CombinedOptimizer, KeyedOptimizerWrapper
from torchrec.optim.optimizers import in_backward_optimizer_filter

import baft_torch


def build():
    config = torchrec.EmbeddingBagConfig(10, 8, "item", feature_names=["item"])
    tables = torchrec.EmbeddingBagCollection([config], device=torch.device("meta"))
    _apply_optimizer_in_backward(RowWiseAdagrad, tables.parameters(), {"lr": 0.1})
    placements = {"item": sharding_plan.row_wise()}
    placed = sharding_plan.construct_module_sharding_plan(tables, placements, local_size=2, device_type="cpu")
    plan = ShardingPlan({"model.sparse_arch.embedding_bag_collection": placed})
    model = DistributedModelParallel(DLRMTrain(DLRM(tables, 3, [8], [8, 1])), plan=plan)
    parameters = dict(in_backward_optimizer_filter(model.named_parameters()))
    dense = KeyedOptimizerWrapper(parameters, lambda weights: torch.optim.SGD(weights, 0.1, momentum=0.5))
    return model, CombinedOptimizer([model.fused_optimizer, dense])


def make_batch(index):
    ids = (torch.randint(10, (4,)) + dist.get_rank()) % 10
    sparse = torchrec.KeyedJaggedTensor.from_lengths_sync(["item"], ids, torch.ones_like(ids).int())
    return Batch(SAMPLES[index : index + 4], sparse, ids % 2)


def describe(model):
    tensors = {}
    for name, value in model.state_dict().items():
        tensors[name] = value.local_tensor() if isinstance(value, ShardedTensor) else value
    return summarize(tensors)


def train(run):
    torch.manual_seed(int(run.args.hold))  # rows that no step updates must come from the checkpoint too
    model, optimizer = build()
    pipeline = TrainPipelineSparseDist(model, optimizer, torch.device("cpu"))
    loader = DataLoader(range(8), batch_size=None, shuffle=True, collate_fn=make_batch)
    with baft_torch.attach(model, optimizer, job="golden") as ckpt:
        run.record(ckpt.resume(), describe(model))
        for _ in ckpt.progress(pipeline, loader, epochs=1):
            ckpt.step()
            if ckpt.steps in run.args.save:
                ckpt.save()
            if ckpt.steps == run.args.steps and run.args.hold:
                ckpt.save(durable=False)
            run.record(ckpt.steps, describe(model))


recording = Recording()
dist.init_process_group("gloo", init_method=f"file://{recording.args.output}/store", rank=recording.rank, world_size=2)
train(recording)
dist.barrier()
dist.destroy_process_group()
