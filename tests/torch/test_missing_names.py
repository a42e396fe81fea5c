"""A release that lacks a private name stops the jobs whose exact resume needs that name, and no others."""

import sys

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer, _apply_optimizer_in_backward
from torch.distributed.pipelining import PipelineStage, ScheduleGPipe, ScheduleLoopedBFS
from torch.testing._internal.distributed.fake_pg import FakeStore
from torch.utils.data import DataLoader
from torchdata.stateful_dataloader import StatefulDataLoader

from baftd.errors import UsageError
from tests.support.releases import remove_name, stand_in
from tests.support.torch_jobs import attach, make_model, shared_daemon, update


@pytest.fixture(scope="module")
def daemon():
    with shared_daemon() as running:
        yield running


@pytest.fixture(autouse=True)
def group():
    dist.init_process_group("fake", store=FakeStore(), rank=0, world_size=1)
    yield
    dist.destroy_process_group()


def plain(model, **options):
    return {"model": model, "optimizer": torch.optim.SGD(model.parameters(), 0.1), **options}


def compiled(model):
    return plain(torch.compile(model, backend="eager"))


def sharded(model):
    return plain(fully_shard(model, mesh=init_device_mesh("cpu", (1,))))


def zero(model):
    return plain(model, optimizer=ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD, lr=0.1))


def one_stage(model):
    return plain(model, schedule=ScheduleGPipe(PipelineStage(model, 0, 1, torch.device("cpu")), 2))


def looped_stages(model):
    return plain(model, schedule=ScheduleLoopedBFS([PipelineStage(model, 0, 1, torch.device("cpu"))], 2))


def stateful_loader(model):
    return plain(model, dataloader=StatefulDataLoader(range(4)))


def ddp_hook(model):
    wrapper = nn.parallel.DistributedDataParallel(model)
    with pytest.warns(DeprecationWarning, match="`TorchScript` support"):
        wrapper._register_fused_optim(torch.optim.SGD, 0.01)
    return plain(wrapper)


def train_one_step(daemon, job):
    arguments = plain(make_model())
    with attach(daemon, job, **arguments) as ckpt:
        ckpt.resume()
        update(arguments["model"], arguments["optimizer"])
        ckpt.step()
        return ckpt.steps


@pytest.mark.sample(3)
@pytest.mark.parametrize(
    ("feature", "package", "name"),
    [
        (compiled, "torch", "_orig_mod"),
        (sharded, "torch", "_get_fsdp_state"),
        (sharded, "torch", "_rng_tracker"),
        (zero, "torch", "_overlap_with_ddp"),
        (one_stage, "torch", "_initialize_stage"),
        (looped_stages, "torch", "_stages"),
        (ddp_hook, "torch", "_OptimizerHookState"),
        (stateful_loader, "torchdata", "_iterator_finished"),
        (stateful_loader, "torchdata", "_IncrementalWorkerState"),
    ],
)
def test_only_a_job_with_the_feature_is_refused(feature, package, name, daemon, monkeypatch, tmp_path):
    arguments = feature(make_model())
    remove_name(monkeypatch, tmp_path, package, name)
    expected = f"{package} .* is not supported: .* has no {name}, .* Install"
    with pytest.raises(UsageError, match=expected), attach(daemon, f"with{name}", **arguments) as ckpt:
        ckpt.resume()
    assert train_one_step(daemon, f"without{name}") == 1


def test_batches_refuses_before_the_first_batch(daemon, monkeypatch, tmp_path):
    remove_name(monkeypatch, tmp_path, "torch", "_next_index")
    with attach(daemon, "batches", **plain(make_model())) as ckpt:
        ckpt.resume()
        with pytest.raises(UsageError, match="has no _next_index"):
            next(iter(ckpt.batches(DataLoader(range(4)), 1)))


def test_optimizers_that_a_release_hides_stop_the_first_backward_pass(daemon, monkeypatch, tmp_path):
    model = make_model()
    _apply_optimizer_in_backward(torch.optim.Adam, model[0].parameters(), {"lr": 0.1})
    for param in model[0].parameters():
        param._in_backward_optimizers = []  # what baftd would find under the old name
    remove_name(monkeypatch, tmp_path, "torch", "_in_backward_optimizers")
    with attach(daemon, "backward", model, torch.optim.SGD(model[2].parameters(), 0.1)) as ckpt:
        ckpt.resume()
        with pytest.raises(UsageError, match="has no _in_backward_optimizers"):
            model(torch.ones(4, 3)).sum().backward()
    assert train_one_step(daemon, "no-backward") == 1


def test_a_job_that_has_imported_megatron_needs_its_tracker(daemon, monkeypatch, tmp_path):
    remove_name(monkeypatch, tmp_path, "megatron.core", "_CUDA_RNG_STATE_TRACKER")
    with pytest.raises(UsageError, match="has no _CUDA_RNG_STATE_TRACKER"):
        train_one_step(daemon, "megatron")


def test_a_train_pipeline_is_refused_before_its_first_batch(daemon, monkeypatch, tmp_path):
    remove_name(monkeypatch, tmp_path, "torchrec", "_next_index")
    pipeline = stand_in("torchrec.distributed.train_pipeline.train_pipelines", "TrainPipelineSparseDist")()
    type(pipeline).progress = lambda _, batches: next(batches)
    with attach(daemon, "torchrec", **plain(make_model())) as ckpt:
        ckpt.resume()
        with pytest.raises(UsageError, match="has no _next_index"):
            next(iter(ckpt.progress(pipeline, DataLoader(range(4)), 1)))


def test_a_newer_release_gets_one_warning(daemon, monkeypatch, caplog):
    npu = type(sys)("torch_npu")
    npu.__version__ = "9.0.0.post1"
    monkeypatch.setitem(sys.modules, "torch_npu", npu)
    assert [train_one_step(daemon, job) for job in ("newer-1", "newer-2")] == [1, 1]
    assert caplog.text.count("torch_npu 9.0.0.post1 is newer than") == 1
