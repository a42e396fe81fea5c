"""Train TorchRec's DLRM on seeded synthetic clicks, whose probability depends on a hidden score of each ID."""

from __future__ import annotations

import inspect
import os
import signal
from typing import Any

import torch
import torch.distributed as dist
import torchrec
from torch.distributed.optim import _apply_optimizer_in_backward
from torch.utils.data import DataLoader
from torchdata.stateful_dataloader import StatefulDataLoader
from torchrec.datasets.utils import Batch
from torchrec.distributed import model_parallel, train_pipeline
from torchrec.distributed import sharding_plan as sharding
from torchrec.distributed.types import ShardingPlan
from torchrec.models.dlrm import DLRM, DLRMTrain
from torchrec.optim import RowWiseAdagrad
from torchrec.optim.keyed import CombinedOptimizer, KeyedOptimizerWrapper
from torchrec.optim.optimizers import in_backward_optimizer_filter

import baft_torch
from tests.support.framework_jobs import digest, kill_self, options, report
from tests.support.held_copies import held_copies

KEYS, ROWS, DIM, BATCH = ["user", "item"], 500, 64, 256
CPU = torch.device("cpu")
SYNC_EVERY = 4


def clicks(seed: int, count: int = BATCH) -> Batch:
    scores = 2 * torch.randn(len(KEYS), ROWS, generator=torch.Generator().manual_seed(0))
    draw = torch.Generator().manual_seed(100 * seed + dist.get_rank() + 1)
    ids = torch.randint(ROWS, (len(KEYS), count), generator=draw)
    labels = torch.bernoulli(scores.gather(1, ids).sum(0).sigmoid(), generator=draw)
    sparse = torchrec.KeyedJaggedTensor.from_lengths_sync(KEYS, ids.flatten(), torch.ones(ids.numel()).int())
    return Batch(torch.rand(count, 4), sparse, labels)  # The dense features are noise from the global RNG.


def collection_on_cpu(module: Any, plan: ShardingPlan, **more: Any) -> Any:
    """Build a `DMPCollection` as under `python -O`, which skips its assertion that the device is a GPU."""
    exec(compile(COLLECTION_SOURCE, model_parallel.__file__, "exec", optimize=1), vars(model_parallel))
    model_parallel._remote_device = lambda place: dist._remote_device(place.rpartition(":")[0])  # "cpu", not "cpu:2"
    train_pipeline.train_pipelines.DMPCollection = model_parallel.DMPCollection
    return model_parallel.DMPCollection(module, CPU, plan, dist.get_world_size(), 2, dist.group.WORLD, **more)


COLLECTION_SOURCE = inspect.getsource(model_parallel.DMPCollection)


class Training:
    """Four ranks have two replicas of the tables."""

    def __init__(self, *, length: int, pipeline: str = "", stateful: bool = False, per_epoch: bool = False) -> None:
        torch.manual_seed(dist.get_rank())
        configs = [torchrec.EmbeddingBagConfig(ROWS, DIM, key, feature_names=[key]) for key in KEYS]
        tables = torchrec.EmbeddingBagCollection(configs, device=torch.device("meta"))
        _apply_optimizer_in_backward(RowWiseAdagrad, tables.parameters(), {"lr": 0.05, "eps": 1e-8})
        size = 2 if dist.get_world_size() == 4 else dist.get_world_size()
        places = {"user": sharding.row_wise(), "item": sharding.table_wise(size - 1)}
        placed = sharding.construct_module_sharding_plan(tables, places, None, size, size, "cpu")
        plan = ShardingPlan({"model.sparse_arch.embedding_bag_collection": placed})
        dlrm = DLRM(tables, 4, [DIM], [16, 1])
        dlrm.dense_arch = torch.nn.Sequential(torch.nn.Dropout(0.1), dlrm.dense_arch)
        dlrm.register_buffer("mask", torch.ones(3))
        wrap = collection_on_cpu if size < dist.get_world_size() else model_parallel.DistributedModelParallel
        # Otherwise DDP regroups its buckets in each run, which changes the order of sums over more than two ranks.
        ddp = model_parallel.DefaultDataParallelWrapper(static_graph=False, find_unused_parameters=True)
        self.model = wrap(DLRMTrain(dlrm), plan=plan, data_parallel_wrapper=ddp)
        self.dense = dict(in_backward_optimizer_filter(self.model.named_parameters()))
        dense = KeyedOptimizerWrapper(self.dense, lambda each: torch.optim.Adam(each, 0.01))
        self.optimizer = CombinedOptimizer([self.model.fused_optimizer, dense])
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.98)
        loader = StatefulDataLoader if stateful else DataLoader
        self.loader = loader(range(length), batch_size=None, shuffle=True, collate_fn=clicks)
        self.per_epoch, self.pipeline = per_epoch, None
        if pipeline:
            more = {"dmp_collection_sync_interval_batches": SYNC_EVERY} if "Sparse" in pipeline else {}
            self.pipeline = getattr(train_pipeline, pipeline)(self.model, self.optimizer, CPU, **more)

    def train(self, batch: Batch, step: int) -> Any:
        if hasattr(self.model, "sync") and step % SYNC_EVERY == 0:
            self.model.sync()
        self.optimizer.zero_grad()
        loss, output = self.model(batch)
        loss.backward()
        self.optimizer.step()
        return output

    def plain_outputs(self, epochs: int) -> Any:
        """Train without baftd."""
        for passes in [1] * epochs if self.per_epoch else [epochs]:
            batches = (batch for _ in range(passes) for batch in self.loader)
            if self.pipeline is None:
                yield from (self.train(batch, step) for step, batch in enumerate(batches))
            else:
                yield from iter(lambda batches=batches: self.pipeline.progress(batches), None)
            self.scheduler.step()

    def outputs(self, ckpt: Any, epochs: int) -> Any:
        for total in range(ckpt.epoch + 1, epochs + 1) if self.per_epoch else [epochs]:
            if self.pipeline is None:
                yield from (self.train(batch, ckpt.steps) for batch in ckpt.batches(self.loader, total))
            else:
                yield from ckpt.progress(self.pipeline, self.loader, total)
            if self.per_epoch:
                self.scheduler.step()

    def describe(self) -> dict[str, Any]:
        lookups = self.model.module.model.sparse_arch.embedding_bag_collection._lookups
        kernels = [group.emb_module for lookup in lookups for group in lookup._emb_modules]
        return {
            "tables": digest({str(i): each.weights_host for i, each in enumerate(kernels)}),
            "momenta": digest({str(i): each.momentum1_host for i, each in enumerate(kernels)}),
            "dense": digest(self.dense),
            "rates": [group["lr"] for group in self.optimizer.param_groups],
        }

    def end_step(self, output: Any) -> dict[str, Any]:
        self.scheduler.step()
        return self.describe() | {"loss": output[0].item(), "labels": digest({"": output[2]})}

    def held_out_loss(self) -> float:
        with torch.no_grad(), torch.random.fork_rng():
            torch.manual_seed(0)
            loss = self.model.eval()(clicks(10**6, 8192))[0]
        self.model.train()
        dist.all_reduce(loss)
        return loss.item() / dist.get_world_size()


def run(job: str, *, epochs: int = 1, stop: int = 0, durable: int = 0, kill: int = 0, **shape: Any) -> dict[str, Any]:
    """Return the state after each step by its number. Without a `job`, train without baftd."""
    training = Training(**shape)
    if not job:
        return {str(i): training.end_step(output) for i, output in enumerate(training.plain_outputs(epochs), 1)}
    ckpt = baft_torch.attach(training.model, training.optimizer, job=job, extra={"lr": training.scheduler}, strict=True)
    found: dict[str, Any] = {"start": ckpt.resume(), "loaded": training.describe()}
    if training.pipeline is None:
        found["first_loss"] = training.held_out_loss()
    outputs = training.outputs(ckpt, epochs)
    for output in outputs:
        found[str(ckpt.steps + 1)] = training.end_step(output)
        assert ckpt._session.settle(30)
        if ckpt.steps + 1 == stop:
            with held_copies():  # The last snapshot overlaps the following step.
                ckpt.step()
                next(outputs)
            assert ckpt._session.settle(30)
            dist.barrier()
            if kill and dist.get_rank() == 0:  # This daemon must not get to persist the step after the crash.
                os.kill(kill, signal.SIGKILL)
            return found
        ckpt.step()
        if ckpt.steps == durable:
            ckpt.save()
    ckpt.finish()
    return found | ({"last_loss": training.held_out_loss()} if training.pipeline is None else {})


def main() -> None:
    given = options()
    dist.init_process_group("gloo")
    report(**{job: run(job, **given["shape"], **each) for job, each in given["jobs"].items()})
    dist.barrier()
    if any("stop" in each for each in given["jobs"].values()):
        kill_self()
