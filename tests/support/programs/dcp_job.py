"""Scenarios for the DCP backend. Where one saves, it also saves to DCP's file-system backend, as the reference."""

from __future__ import annotations

import copy
import io
import os
import warnings
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint import staging
from torch.distributed.checkpoint.api import CheckpointException
from torch.distributed.checkpoint.default_planner import DefaultLoadPlanner, DefaultSavePlanner
from torch.distributed.checkpoint.planner import SavePlan, WriteItem
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.checkpoint.state_dict_loader import _load_state_dict_from_keys
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, Replicate, Shard

from baft_torch.integrations.dcp import CheckpointStore
from baftd.errors import Fenced, NothingRestorable, UsageError
from scripts.harness.daemon import wait_until
from tests.support.framework_jobs import digest, kill_self, options, report
from tests.support.torch_versions import IS_TORCH_2_6, distribute_locally

RANK, WORLD = 0, 1


class Counter:
    def __init__(self, value: int) -> None:
        self.value = value

    def state_dict(self) -> dict[str, Any]:
        return {"value": self.value, "history": list(range(self.value))}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        assert state["history"] == list(range(state["value"]))
        self.value = state["value"]


def make_state(seed: int, dim: int | None = 0) -> dict[str, Any]:
    """Return a state with every kind of item. `dim` is the sharded dimension; None gives plain tensors."""
    torch.manual_seed(seed)

    def sharded(tensor: torch.Tensor, replicate: bool = False) -> torch.Tensor:
        if WORLD == 1 or dim is None:
            return tensor
        placement = Replicate() if replicate else Shard(dim)
        return distribute_locally(tensor, init_device_mesh("cpu", (WORLD,)), [placement])

    embedding = sharded(torch.randn(7, 5))
    return {
        "model": {
            "embedding": embedding,
            "head": embedding.detach(),
            "large": sharded(torch.randn(1100, 1000)),
            "single_element": sharded(torch.randn(1, 1)),  # all other ranks have an empty shard
            "bfloat16": sharded(torch.randn(4, 6).bfloat16()),
            "replicated": sharded(torch.randn(3, 3), replicate=True),
            "transposed": torch.randn(3, 5).T,
            "gaps": torch.randn(4, 6)[:, ::2],
            "conjugate": torch.randn(3, dtype=torch.complex64).conj(),
            "mask": torch.rand(9) > 0.5,
            "scalar": torch.tensor(seed),
            "empty": torch.empty(0, 3),
        },
        "listed": [torch.randn(2), {"inner": torch.randn(2)}],
        "options": {"lr": 0.1 * seed, "betas": (0.9, seed), "name": f"seed {seed}", "nothing": None},
        "counter": Counter(seed),
    }


def summary(value: Any) -> Any:
    """Return a comparable copy of this rank's part of a state."""
    if isinstance(value, Counter):
        return value.value
    if isinstance(value, dict):
        return {key: summary(item) for key, item in value.items()}
    if isinstance(value, list):
        return [summary(item) for item in value]
    if isinstance(value, torch.Tensor):
        local = value.to_local() if isinstance(value, DTensor) else value
        dense = local.resolve_conj().flatten().clone(memory_format=torch.contiguous_format)
        return local.dtype, local.shape, digest({"": dense}) if local.numel() else ""
    return value


def scribble(state: dict[str, Any]) -> None:
    """Change the state in place, as the next training step does."""
    for tensor in state["model"].values():
        tensor.zero_()
    state["listed"][1]["inner"].zero_()
    state["options"]["lr"] = -1


def assert_same_load(store: CheckpointStore, step: int, make: Callable[[], dict[str, Any]], **kwargs: Any) -> Any:
    """Load `step` from both backends, and return the state."""
    ours, reference, reader = make(), make(), store.reader()
    assert reader.step == step
    dcp.load(ours, storage_reader=reader, **kwargs)
    dcp.load(reference, checkpoint_id=f"fs/{step}", **kwargs)
    assert summary(ours) == summary(reference)
    return ours


def save(step: int, mode: str = "sync", durable: bool = False) -> None:
    """Save `make_state(step)` and die."""
    store, state = CheckpointStore("job"), make_state(step)
    dcp.save(state, checkpoint_id=f"fs/{step}")
    writer = store.writer(step, durable=durable)
    if mode == "sync":
        dcp.save(state, storage_writer=writer)
    else:
        future = dcp.async_save(state, storage_writer=writer)
        scribble(state)
        future.result()
    kill_together()


def kill_together() -> None:
    if WORLD > 1:
        dist.barrier()
    kill_self()


def load(step: int, dims: list[int | None]) -> None:
    """Load with each sharding in turn: first the model only, then everything."""
    store = CheckpointStore("job")
    assert store.resume_step == step
    for dim in dims:
        assert_same_load(store, step, lambda: {"model": make_state(0, dim)["model"]})  # noqa: B023
        loaded = assert_same_load(store, step, lambda: make_state(0, dim))  # noqa: B023
        assert summary(loaded) == summary(make_state(step, dim))
    ours, reference = store.reader().read_metadata(), dcp.FileSystemReader(f"fs/{step}").read_metadata()
    assert ours.planner_data == reference.planner_data
    assert describe(ours) == describe(reference)
    store.close()


def describe(metadata: Any) -> dict[str, Any]:
    """Leave out the optional strides, which torch 2.16 records but does not use for loading."""
    return {
        name: (each.size, vars(each.properties) | {"strides": None}) if hasattr(each, "size") else None
        for name, each in metadata.state_dict_metadata.items()
    }


class HalfPlanner(DefaultSavePlanner):
    """Renames and casts, so that the staged tensors are not the ones to save."""

    def set_up_planner(self, state_dict: Any, storage_meta: Any = None, is_coordinator: bool = False) -> None:
        super().set_up_planner({"half": state_dict}, storage_meta, is_coordinator)

    def resolve_data(self, write_item: WriteItem) -> Any:
        data = super().resolve_data(write_item)
        return data.half() if isinstance(data, torch.Tensor) and data.dtype is torch.float32 else data


def changing_saves() -> None:
    """Save states of changing structure in every mode, and load each back in the same run."""
    with CheckpointStore("job") as store:
        assert store.resume_step == 0
        with pytest.raises(NothingRestorable):
            store.reader()

        def state_of(step: int, seed: int) -> dict[str, Any]:
            state = make_state(seed)
            state["grows"] = torch.full((step,), seed)
            if RANK == WORLD - 1:
                state[f"only_step_{step}"] = torch.tensor([seed])
            if step == 2:
                state["several_threads"] = torch.arange(9 << 20, dtype=torch.int32) + seed
            if step == 3:
                state["blob"] = bytes([seed]) * (3 << 20)  # exceeds the space reserved for auxiliary state
            if step == 4:
                del state["model"]["conjugate"]  # DefaultStager loses the conjugate bit
            return state

        modes: list[dict[str, Any]] = [{}, {}, {}, {}]
        if not IS_TORCH_2_6:
            stager = staging.DefaultStager(staging.StagingOptions(False, False, False, False))
            modes = [{}, {"use_collectives": False}, {}, {"async_stager": stager}]
        for step, mode in enumerate(modes, start=1):
            state = state_of(step, step)
            dcp.save(state, checkpoint_id=f"fs/{step}")
            future = dcp.async_save(state, storage_writer=store.writer(step), **mode)
            scribble(state)
            future.result()
            assert_same_load(store, step, lambda: state_of(step, 0))  # noqa: B023

        # Consecutive saves wait for each other, with a cached plan and a jump in the step.
        group = dist.new_group(backend="gloo") if WORLD > 1 else None
        planner = DefaultSavePlanner() if IS_TORCH_2_6 else DefaultSavePlanner(enable_plan_caching=True)
        futures = [
            dcp.async_save(make_state(seed), storage_writer=store.writer(step), planner=planner, process_group=group)
            for seed, step in enumerate((5, 6, 7, 8, 9, 5000))
        ]
        dcp.save(make_state(5), checkpoint_id="fs/5000")
        assert_same_load(store, 5000, lambda: make_state(0))
        assert all(future.result() for future in futures)

        for step in (5001, 5002):
            dcp.save(make_state(1), checkpoint_id=f"fs/{step}", planner=HalfPlanner())
            dcp.async_save(make_state(1), storage_writer=store.writer(step), planner=HalfPlanner()).result()
        assert_same_load(store, 5002, lambda: {"half": {"model": make_state(0)["model"]}})

        # Ranks may hold different values under one name, as with BatchNorm, or no tensor at all.
        dcp.save({"own": torch.tensor([RANK]), "rank": RANK}, storage_writer=store.writer(5003))
        own = {"own": torch.tensor([-1]), "rank": -1}
        dcp.load(own, storage_reader=store.reader())
        assert (own["own"].item(), own["rank"]) == (RANK, RANK)
        dcp.save(
            {"first": {"tensor": torch.ones(2), "text": "a"}} if RANK == 0 else {}, storage_writer=store.writer(5004)
        )
        keys = {"first.tensor", "first.text"} if IS_TORCH_2_6 else None  # torch 2.6 loads nothing by default
        found = _load_state_dict_from_keys(keys, storage_reader=store.reader())
        assert summary(found) == summary({"first": {"tensor": torch.ones(2), "text": "a"}})


class FailingPlanner(DefaultSavePlanner):
    def __init__(self, phase: str, rank: int) -> None:
        super().__init__()
        self._phase = phase if rank == RANK else ""

    def create_local_plan(self) -> SavePlan:
        if self._phase == "plan":
            raise RuntimeError("injected")
        plan = super().create_local_plan()
        return replace(plan, planner_data={"code": print}) if self._phase == "metadata" else plan

    def resolve_data(self, write_item: WriteItem) -> torch.Tensor | io.BytesIO:
        if self._phase == "write":
            raise RuntimeError("injected")
        if self._phase == "die":
            kill_self()
        return super().resolve_data(write_item)


def failures() -> None:
    """Fail saves and loads on one rank. Every rank must raise, and the store must remain usable."""
    with CheckpointStore("job", timeout=30) as store:
        dcp.save(make_state(1), checkpoint_id="fs/1")
        dcp.save(make_state(1), storage_writer=store.writer(1))
        step = 1
        for phase in ("plan", "write", "metadata"):
            for rank in range(WORLD):
                match = "plain data" if phase == "metadata" else "injected"
                with pytest.raises(CheckpointException, match=match):
                    dcp.save(make_state(2), storage_writer=store.writer(step + 1), planner=FailingPlanner(phase, rank))
                planner = FailingPlanner(phase, rank)
                future = dcp.async_save(make_state(2), storage_writer=store.writer(step + 2), planner=planner)
                assert match in str(future.exception())
                step += 2
        sparse = {"sparse": torch.eye(2).to_sparse()} if RANK == WORLD - 1 else {}
        assert "raw bytes" in str(dcp.async_save(sparse, storage_writer=store.writer(step + 1)).exception())
        unequal = DTensor.from_local(torch.tensor([RANK]), init_device_mesh("cpu", (WORLD,)), [Replicate()])
        with pytest.raises(CheckpointException, match="differ"):
            dcp.save({"unequal": unequal}, storage_writer=store.writer(step + 2))
        assert_same_load(store, 1, lambda: make_state(0))

        for wrong, match in (({"model": {"gaps": torch.empty(1)}}, "Size mismatch"), ({"new": 1}, "Missing key")):
            with pytest.raises(CheckpointException, match=match):
                dcp.load(wrong if RANK == WORLD - 1 else {}, storage_reader=store.reader())
        partial = DefaultLoadPlanner(allow_partial_load=True)
        assert_same_load(store, 1, lambda: {"new": 1, "counter": Counter(0)}, planner=partial)

        expired = store.reader()
        with pytest.raises(UsageError, match="this reader loads step 1"):
            dcp.load({}, storage_reader=expired, checkpoint_id="fs/7")
        for invalid, match in ((0, "at least 1"), (1, "already at step 1")):
            with pytest.raises(UsageError, match=match):
                store.writer(invalid)
        with pytest.raises(UsageError, match="Omit checkpoint_id"):
            dcp.async_save({}, storage_writer=store.writer(2), checkpoint_id="a/directory").result()
        dcp.save(make_state(3), storage_writer=(used := store.writer(3)))
        with pytest.raises(CheckpointException, match="already at step 3"):
            dcp.save(make_state(3), storage_writer=used)
        with pytest.raises(CheckpointException, match="expired"):
            dcp.load(make_state(0), storage_reader=expired)
        dcp.save(make_state(3), checkpoint_id="fs/3")
        with pytest.raises(CheckpointException, match="injected"):  # the run ends with a failed save
            dcp.save(make_state(4), storage_writer=store.writer(4), planner=FailingPlanner("write", WORLD - 1))
    with pytest.raises(UsageError, match="closed"):
        store.writer(5)


def die_while_saving(step: int) -> None:
    """Die after the tensors are staged in the slot, but before the save is complete."""
    store = CheckpointStore("job")
    dcp.async_save(make_state(step), storage_writer=store.writer(step), planner=FailingPlanner("die", 0)).result()


def disturbances() -> None:
    """Send a writer to another process, and get fenced. Both must raise."""
    store = CheckpointStore("job", timeout=30)
    writer = store.writer(1)
    writer.stage(make_state(1))
    with pytest.raises(UsageError, match="THREAD"):
        copy.copy(writer)  # what AsyncCheckpointerType.PROCESS does first
    dcp.save(make_state(2), storage_writer=store.writer(2))
    newer = CheckpointStore("job", takeover=True)
    assert newer.resume_step == 2
    assert "Fenced" in str(dcp.async_save(make_state(3), storage_writer=store.writer(3)).exception())
    with pytest.raises(Fenced):
        store.reader()


def save_across_an_outage() -> None:
    """Save while the daemon restarts. Files synchronize this with the test."""
    store = CheckpointStore("job", timeout=30)
    dcp.async_save(make_state(1), storage_writer=store.writer(1)).result()
    Path("saved").touch()
    wait_until(Path("killed").exists, "the outage", timeout=60)
    dcp.async_save(make_state(2), storage_writer=store.writer(2)).result()
    dcp.save(make_state(3), checkpoint_id="fs/3")
    dcp.save(make_state(3), storage_writer=store.writer(3))
    assert_same_load(store, 3, lambda: make_state(0))
    store.finish()


def refuse_foreign_job() -> None:
    import baft_torch

    model = nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters())
    with baft_torch.attach(model, optimizer, job="job") as ckpt:
        ckpt.resume()
        optimizer.step()
        ckpt.step()
    with pytest.raises(UsageError, match="not saved through torch"):
        CheckpointStore("job")
    with CheckpointStore("job", fresh=True) as store:
        assert store.resume_step == 0


class AppState:
    """The wrapper from PyTorch's DCP tutorial."""

    def __init__(self, model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
        self.model, self.optimizer = model, optimizer

    def state_dict(self) -> dict[str, Any]:
        return dict(zip(("model", "optim"), get_state_dict(self.model, self.optimizer), strict=True))

    def load_state_dict(self, state: dict[str, Any]) -> None:
        set_state_dict(self.model, self.optimizer, model_state_dict=state["model"], optim_state_dict=state["optim"])


def train(steps: int, baftd: bool = True, kill_at: int = 0) -> None:
    """Train with FSDP2 and save every second step. The kill does not wait for the running save."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 9), nn.Tanh(), nn.Linear(9, 1))
    group = None
    if WORLD > 1:
        fully_shard(model, mesh=init_device_mesh("cpu", (WORLD,)))
        group = dist.new_group(backend="gloo")
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    state, store = {"app": AppState(model, optimizer)}, CheckpointStore("job") if baftd else None
    first = store.resume_step if store else 0
    if store and first:
        dcp.load(state, storage_reader=store.reader())
    for step in range(first + 1, steps + 1):
        model(
            torch.randn(8, 4, generator=torch.Generator().manual_seed(step * WORLD + RANK))
        ).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        if store and step % 2 == 0:
            dcp.async_save(state, storage_writer=store.writer(step), process_group=group)
        if step == kill_at:
            kill_self()
    if store:
        store.finish()
    report(resumed=first, weights=str(summary(dict(model.state_dict()))))


def main() -> None:
    global RANK, WORLD
    arguments = options()
    warnings.filterwarnings("ignore", "torch.distributed is")
    if "WORLD_SIZE" in os.environ:
        dist.init_process_group("gloo")
        RANK, WORLD = dist.get_rank(), dist.get_world_size()
    if run_dirs := arguments.pop("run_dirs", None):  # each rank is on its own node
        os.environ["BAFTD_RUN_DIR"] = run_dirs[RANK]
    globals()[arguments.pop("scenario")](**arguments)
    if WORLD > 1:
        dist.barrier()
