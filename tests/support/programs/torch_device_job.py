"""Scenarios for the PyTorch adapter on the simulated device."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from typing import Any

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch._C._distributed_c10d import ErrorType
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.pipelining import PipelineStage, Schedule1F1B
from torch.distributed.tensor import DTensor, Shard, distribute_tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.data import DataLoader

import baft_torch
from baft_client.device import _gaps
from baft_client.device.runtime import SAMPLE_WIDTH, Sample
from baft_client.snapshot import device_shard
from baft_torch._device import cuda as _cuda
from baft_torch._device import devices as _devices
from baft_torch._device.device_reads import PinnedBuffers
from baft_torch._state import rng as _rng
from baft_torch._state.aux_state import from_tree, to_tree
from baft_torch.integrations.dcp import CheckpointStore
from baftd.scheduling.events import EventKind
from scripts.harness.device.simulator import Kind
from scripts.harness.device.torch_backend import install, installed
from tests.support.framework_jobs import digest, kill_self, options, report

STEPS = 8
RANK = 0


class Training:
    """AdamW, BatchNorm, dropout and a scheduler. `amp` adds a tensor learning rate, a GradScaler and a fused update."""

    def __init__(self, device: str, *, seed: int = 0, amp: bool = False, ddp: bool = False) -> None:
        torch.manual_seed(seed)
        self.device = device
        self.model: nn.Module = nn.Sequential(nn.Linear(16, 64), nn.BatchNorm1d(64), nn.Dropout(0.3), nn.Linear(64, 3))
        last = self.model[3]
        last.weight.data = last.weight.data.t().contiguous().t() if not amp else last.weight.data
        self.model.register_buffer("strided", torch.randn(4, 6))
        self.model.to(device)
        self.model.strided = self.model.strided[:, ::2]
        self.module = nn.parallel.DistributedDataParallel(self.model) if ddp else self.model
        lr = torch.tensor(0.01, device=device) if amp else 0.01
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=lr, fused=amp or None)
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.9)
        self.scaler = torch.amp.GradScaler(device, init_scale=4.0, growth_interval=3, enabled=amp)
        self.metrics = {"loss": torch.zeros((), device=device)}
        torch.manual_seed(seed + RANK)

    def attach(self, **arguments: Any) -> baft_torch.Checkpointer:
        extra = {"scheduler": self.scheduler, "scaler": self.scaler, "metrics": self.metrics}
        return baft_torch.attach(self.module, self.optimizer, job="device", extra=extra, **arguments)

    def backward(self) -> None:
        loss = self.module(torch.randn(8, 16, device=self.device)).square().mean()
        self.scaler.scale(loss).backward()
        self.metrics["loss"] += loss.detach()

    def update(self) -> None:
        self.backward()
        self.scaler.step(self.optimizer)
        self.optimizer.zero_grad()

    def end_step(self) -> None:
        """Change the auxiliary state behind a long kernel, so that reading it too early gives old values."""
        installed().compute(0.005)
        self.scaler.update()
        self.scheduler.step()
        self.model.strided.add_(1)

    def summary(self) -> list[object]:
        state = self.optimizer.state_dict()["state"]
        tensors = {f"{index}.{key}": value for index, values in state.items() for key, value in values.items()}
        tensors |= self.model.state_dict() | self.metrics
        return [digest(tensors), float(self.optimizer.param_groups[0]["lr"]), self.scaler.state_dict()]


def settle(ckpt: baft_torch.Checkpointer) -> None:
    assert ckpt._session.settle(30.0)


def run_steps(training: Training, ckpt: baft_torch.Checkpointer, count: int) -> None:
    """Train with a snapshot at every step. Each copy overlaps the next step, up to its update."""
    for _ in range(count):
        training.update()
        settle(ckpt)
        training.end_step()
        ckpt.step()


@contextmanager
def without_host_waits() -> Iterator[None]:
    simulator = installed().simulator
    before = simulator.counters(this_thread=True).blocking_calls
    yield
    assert simulator.counters(this_thread=True).blocking_calls == before


def reference(flavor: str, **arguments: Any) -> None:
    training = Training(flavor, **arguments)
    for _ in range(STEPS):
        training.update()
        training.end_step()
    report(state=training.summary())


def crash(flavor: str, **arguments: Any) -> None:
    """Die after the update that follows step 5."""
    training = Training(flavor, **arguments)
    ckpt = training.attach()
    assert ckpt.resume() == 0
    run_steps(training, ckpt, 5)
    training.update()
    settle(ckpt)
    counters = ckpt.counters
    report(sealed=counters.sealed, torn=counters.torn, host_memory=ckpt.device_counters.host_memory)
    installed().simulator.assert_clean(released=False)
    if dist.is_initialized():
        dist.barrier()
    kill_self()


def resume(flavor: str, *, reshard: bool = False, **arguments: Any) -> None:
    training = Training(flavor, seed=9, **arguments)
    with training.attach() as ckpt:
        with torch.device(flavor):
            assert ckpt.resume(reshard=reshard) == 5
        current = _devices.current_device(flavor)
        assert training.metrics["loss"].device == current
        run_steps(training, ckpt, STEPS - 5)
    report(state=training.summary())


def steady_state(flavor: str) -> None:
    """Run whole steps, with and without an update, while the device is stuck behind a receive."""
    backend, training = installed(), Training(flavor, amp=True)
    with training.attach() as ckpt:
        ckpt.resume()
        run_steps(training, ckpt, 3)
        training.backward()
        ckpt.step()  # learns that the loop accumulates gradients
        training.update()
        for _ in range(3):
            settle(ckpt)
            training.end_step()
            sealed, ticket = ckpt.counters.sealed, backend.hold()
            with without_host_waits():
                ckpt.step()
                training.backward()
                ckpt.step()
                training.update()
            assert ckpt.counters.sealed == sealed
            backend.simulator.release(ticket)
            settle(ckpt)
            assert ckpt.counters.sealed == sealed + 1
        training.end_step()
        ckpt.step()


def out_of_memory(flavor: str, **arguments: Any) -> None:
    """Stage steps without waiting for the device, and fail after the backward pass that follows step 5."""
    backend, training = installed(), Training(flavor, amp=True, **arguments)
    with suppress(torch.OutOfMemoryError), training.attach() as ckpt:
        ckpt.resume()
        run_steps(training, ckpt, 4)
        training.update()
        settle(ckpt)
        training.end_step()
        ticket = backend.hold()
        with without_host_waits():
            ckpt.step()
        backend.simulator.release(ticket)
        training.backward()
        assert ckpt.counters.began == 0
        if dist.is_initialized():
            dist.barrier()
        raise torch.OutOfMemoryError
    assert ckpt.counters.sealed == 1
    backend.simulator.assert_clean(released=False)


def failed_group(flavor: str) -> None:
    """Refuse the last step once a process group has reported an error, or has been destroyed."""
    training, backend = Training(flavor), type(dist.group.WORLD._get_backend(torch.device(flavor)))
    backend.name, backend.get_error = lambda _: "nccl", lambda _: error
    for cause in ("error", "destroyed"):
        error, group = ErrorType.SUCCESS, dist.new_group()
        ckpt = baft_torch.attach(training.model, training.optimizer, job=cause, extra={"scheduler": training.scheduler})
        ckpt.resume()
        run_steps(training, ckpt, 3)
        assert ckpt._session.standby is not None
        if cause == "error":
            error = ErrorType.TIMEOUT
        else:
            dist.destroy_process_group(group)
        dist.barrier()  # a rank that leaves makes the other one save
        ckpt.close()
        assert ckpt.counters.began == 0


def default_settings(flavor: str) -> None:
    """Let the host run ahead, until the governor has taken several snapshots."""
    training, deadline = Training(flavor), time.monotonic() + 60
    with training.attach() as ckpt:
        ckpt.resume()
        while ckpt.counters.sealed < 3:
            assert time.monotonic() < deadline, ckpt.counters
            installed().compute(0.1)
            training.update()
            training.end_step()
            ckpt.step()
        assert ckpt.counters.torn == 0
    report(steps=ckpt.steps, state=training.summary())


def load(flavor: str) -> None:
    training = Training(flavor, seed=9)
    with training.attach() as ckpt:
        report(steps=ckpt.resume(), state=training.summary())


def forked_workers(flavor: str) -> None:
    training = Training(flavor, amp=True)
    with training.attach() as ckpt:
        ckpt.resume()
        run_steps(training, ckpt, 3)
        for _ in ckpt.batches(DataLoader(range(2), num_workers=1, multiprocessing_context="fork"), epochs=2):
            run_steps(training, ckpt, 1)
    assert (ckpt.counters.sealed, ckpt.counters.torn) == (7, 0)
    installed().simulator.assert_clean(released=False)


def moved_after_attach(flavor: str) -> None:
    torch.manual_seed(0)
    model = nn.Linear(8, 8)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with baft_torch.attach(model, optimizer, job="moved") as ckpt:
        ckpt.resume()
        for target in ("cpu", f"{flavor}:0", f"{flavor}:1", torch.float64):
            ckpt.fence()
            model.cpu().to(target)
            optimizer.param_groups[0]["params"] = list(model.parameters())  # some device types get new objects
            model.weight.sum().backward()
            optimizer.step()
            optimizer.zero_grad()
            ckpt.step()
            ckpt.save(durable=False)
    loaded = nn.Linear(8, 8).double()
    with baft_torch.attach(loaded, torch.optim.SGD(loaded.parameters(), lr=0.1), job="moved") as ckpt:
        assert ckpt.resume() == 4
    assert digest(loaded.state_dict()) == digest(model.state_dict())


class RejectsCopies(TorchDispatchMode):
    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        assert func.overloadpacket not in (torch.ops.aten._foreach_copy_, torch.ops.aten.cat)
        return func(*args, **(kwargs or {}))


def modes(flavor: str) -> None:
    """Take snapshots under the script's modes. The first one creates the cached views."""
    training = Training(flavor, amp=True)
    torch.use_deterministic_algorithms(True, warn_only=True)
    with training.attach() as ckpt:
        ckpt.resume()
        for mode in (torch.inference_mode(), torch.enable_grad(), torch.device(flavor), RejectsCopies()):
            training.update()
            settle(ckpt)
            training.end_step()
            with mode:
                ckpt.step()
    assert (ckpt.counters.sealed, ckpt.counters.torn) == (4, 0)


def graph_capture(flavor: str) -> None:
    """Capture a graph while the sealing thread queries an event."""
    backend, training = installed(), Training(flavor, amp=True)
    simulator, module = backend.simulator, torch.get_device_module(flavor)
    with training.attach() as ckpt:
        ckpt.resume()
        run_steps(training, ckpt, 2)
        training.update()
        settle(ckpt)
        training.end_step()
        ticket = backend.hold()
        ckpt.step()
        ckpt.fence(blocking=False)
        with module.stream(module.Stream()), simulator.capture(backend.stream()):
            simulator.release(ticket)
            while ckpt.counters.sealed < 3:
                time.sleep(0.005)


def unannounced_write(flavor: str) -> None:
    training = Training(flavor)
    with training.attach() as ckpt:
        ckpt._session.windows.register("loop")
        ckpt.resume()
        run_steps(training, ckpt, 1)
        training.model[0].weight.data.add_(1)
        installed().simulator.drain()
        ckpt.fence()
        assert (ckpt.counters.sealed, ckpt.counters.torn) == (0, 1)
        run_steps(training, ckpt, 1)


def windows(flavor: str) -> None:
    """Wait for a collective on the compute stream, on another stream, and for a batch."""
    training, module = Training(flavor), torch.get_device_module(flavor)
    with training.attach() as ckpt:
        ckpt.resume()
        run_steps(training, ckpt, 1)
        opened: list[EventKind] = []
        enter = ckpt._session.windows.enter
        ckpt._session.windows.enter = lambda kind: opened.append(kind) or enter(kind)
        values = torch.ones(4, device=flavor)
        dist.all_reduce(values, async_op=True).wait()
        with module.stream(module.Stream()):
            dist.all_reduce(values, async_op=True).wait()
        next(ckpt.batches(DataLoader(range(1), num_workers=1, multiprocessing_context="fork"), epochs=1))
        assert opened == [EventKind.WAIT_COLLECTIVE]
        run_steps(training, ckpt, 1)


def pipeline(flavor: str) -> None:
    """Run a 1F1B schedule whose waits block only the stream."""
    torch.manual_seed(RANK)
    model, device = nn.Linear(16, 16).to(flavor), _devices.current_device(flavor)
    model.register_forward_hook(lambda *_: installed().compute(0.01))
    optimizer, batch = torch.optim.AdamW(model.parameters()), torch.randn(8, 16, device=device)
    example = torch.empty(2, 16, device=device, requires_grad=True)
    stage = PipelineStage(model, RANK, 2, device, input_args=example, output_args=example)
    schedule = Schedule1F1B(stage, 4, loss_fn=nn.functional.mse_loss)
    with baft_torch.attach(model, optimizer, job="pipeline", schedule=schedule) as ckpt:
        ckpt.resume()
        for step in range(6):
            with without_host_waits() if step > 1 else nullcontext():
                schedule.step(target=batch) if RANK else schedule.step(batch)
                optimizer.step()
                optimizer.zero_grad()
            settle(ckpt)
            ckpt.step()
    assert (ckpt.counters.sealed, ckpt.counters.torn) == (6, 0)
    assert ckpt.device_counters.snapshots > 0


def sharded(flavor: str, *, first: int) -> None:
    """Train a DTensor for two steps from step `first`, with a learning rate on the device."""
    mesh = init_device_mesh(flavor, (dist.get_world_size(),))
    model = nn.Module()
    model.weight = nn.Parameter(distribute_tensor(torch.full((6, 4), 1.0 + first, device=flavor), mesh, [Shard(0)]))
    gradient = distribute_tensor(torch.arange(24.0, device=flavor).view(6, 4), mesh, [Shard(0)])
    optimizer = torch.optim.SGD(model.parameters(), lr=torch.tensor(0.5, device=flavor), momentum=0.5)
    with baft_torch.attach(model, optimizer, job="sharded") as ckpt:
        with torch.device(flavor):
            assert ckpt.resume(reshard=True) == first
        for _ in range(2):
            model.weight.grad = gradient.clone()
            optimizer.step()
            optimizer.zero_grad()
            settle(ckpt)
            ckpt.step()
    assert isinstance(model.weight, DTensor)
    total = sum(2 - 0.5**step for step in range(first + 2))
    assert torch.equal(model.weight.full_tensor().cpu(), 1 - 0.5 * total * torch.arange(24.0).view(6, 4))


def dcp_round_trip(flavor: str) -> None:
    state = {"weight": torch.randn(5, 7, device=flavor).t(), "host": torch.randn(3)}
    with CheckpointStore("dcp") as store:
        dcp.async_save(state, storage_writer=store.writer(1), no_dist=True).result()
        assert bool(installed().simulator.state().registered) == (flavor != "other")
        loaded = {name: torch.zeros_like(tensor) for name, tensor in state.items()}
        dcp.load(loaded, storage_reader=store.reader(), no_dist=True)
    assert digest(loaded) == digest(state)


def private_format(flavor: str) -> None:
    """Save a tensor in a tiled format through a staging tensor."""
    model = nn.Linear(4, 4).to(flavor)
    with ExitStack() as stack:
        library = stack.enter_context(torch.library._scoped_library("npu", "FRAGMENT"))
        library.define("get_npu_format(Tensor self) -> int")
        tiled = model.weight.data_ptr()
        library.impl("get_npu_format", lambda t: 29 if t.data_ptr() == tiled else 2, "CompositeExplicitAutograd")
        ckpt = stack.enter_context(baft_torch.attach(model, torch.optim.SGD(model.parameters()), job="tiled"))
        staged = {item.entry.name: item.staging is not None for item in ckpt._state.items}
        assert staged == {"model.weight": True, "model.bias": False}


def released_format(flavor: str) -> None:
    """Load device RNG states and tensors as release 0.1.0 saved them."""
    torch.manual_seed(1)
    torch.rand(1, device="cuda:1")
    states = [state.numpy().tobytes() for state in torch.cuda.get_rng_state_all()]
    saved = _rng.capture({}) | {"cuda": states}
    torch.manual_seed(2)
    torch.cuda.set_device(1)
    assert _rng.restore(saved, {}) == []
    assert [state.numpy().tobytes() for state in torch.cuda.get_rng_state_all()] == states
    tree = {"baft.kind": "tensor_on", "value": to_tree(torch.ones(2))}
    devices = [str(from_tree(tree | {"device": name}).device) for name in ("cuda:0", "cuda:7", "xpu:0")]
    assert devices == ["cuda:0", "cuda:1", "cpu"]


def frozen_weights(flavor: str) -> None:
    """Leave a frozen layer in the slots, and copy it again once it is written or unfrozen."""
    os.environ["BAFTD_DEVICE_SKIP_FROZEN"] = "true"
    model = nn.Sequential(nn.Linear(16, 4096).requires_grad_(False), nn.Linear(4096, 2)).to(flavor)
    base, optimizer = model[0].weight, torch.optim.AdamW(model.parameters())
    ckpt = baft_torch.attach(model, optimizer, job="device", audit=0, strict=True)
    ckpt.resume()

    def run(steps: int, before_boundary: Callable[[], object] = lambda: None) -> int:
        """Return the bytes that the last snapshot left in its slot, after checking that it is exact."""
        for number in range(steps):
            model(torch.ones(1, 16, device=flavor)).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
            if number == 0:
                with torch.no_grad():
                    before_boundary()
            before = ckpt.counters.bytes_unchanged
            ckpt.step()
            snapshot, writer = ckpt._session._snapshots.snapshot, ckpt._session._layout.writer
            ckpt.fence()
            settle(ckpt)
            offset = next(each.offset for each in writer.layout.placements if each.entry.name == "model.0.weight")
            saved = writer._slots[snapshot.slot].view[offset : offset + base.nbytes]
            assert saved.tobytes() == base.detach().cpu().numpy().tobytes()
        return ckpt.counters.bytes_unchanged - before

    assert run(8) >= base.nbytes
    assert run(1, lambda: base[77].add_(1)) < base.nbytes
    assert run(8) >= base.nbytes
    assert run(2, base.requires_grad_) < base.nbytes
    ckpt.close()


def wide_samples(flavor: str) -> None:
    """Sample a tensor whose rows are too far apart for one input of `cat`."""
    runtime = _cuda.TorchCudaRuntime(torch.device(flavor, 0))
    values, found = torch.arange(200, dtype=torch.uint8), torch.empty(5 * SAMPLE_WIDTH, dtype=torch.uint8).pin_memory()
    with pytest.MonkeyPatch.context() as patch, runtime.current():
        patch.setattr(_cuda, "MAX_SAMPLE_SPAN", 60)
        storage = values.to(flavor).untyped_storage()
        sample = Sample(range(storage.data_ptr() + 2, storage.data_ptr() + 200), 28, 5, storage)
        runtime.sampler([sample])(found.data_ptr(), torch.cuda.current_stream().cuda_stream)
    installed().simulator.drain()
    assert found.tolist() == [2 + 28 * row + byte for row in range(5) for byte in range(SAMPLE_WIDTH)]


def private_streams(flavor: str) -> None:
    """Seal a snapshot, and rescue another, while every stream of torch's pools is stuck."""
    backend, training, module = installed(), Training(flavor), torch.get_device_module(flavor)
    simulator = backend.simulator
    priorities = (0, -1) if flavor == "cuda" else (0,)  # draining torch_npu's task queue needs one idle stream
    pooled = {module.Stream(priority=priority).stream_id for priority in priorities for _ in range(40)}
    assert len(pooled) == 32 * len(priorities)
    for job in ("first", "second"):
        with baft_torch.attach(training.model, training.optimizer, job=job, extra={"s": training.scheduler}) as ckpt:
            ckpt.resume()
            run_steps(training, ckpt, 2)
            training.update()
            settle(ckpt)
            simulator.clear_trace()
            for stream in pooled:
                simulator.hold(stream)
            ckpt.step()
            ckpt.fence(blocking=False)
            assert ckpt._session.settle(10.0)
            training.update()
            ckpt._session.windows.register("loop")
            ckpt.step()
            backend.hold()
            ckpt.fence(blocking=False)
            assert ckpt._session._layout.writer.device.latest.rescue(10.0)
            simulator.release()
        assert not ({each.stream for each in simulator.trace(Kind.TO_HOST)} - {backend.stream()}) & pooled
        assert simulator.state().streams == 0, "a session destroys its streams"


def bounce_buffers(flavor: str) -> None:
    """Pin no more than the memory check has counted, and return it."""
    simulator = installed().simulator
    simulator.configure(refuse_pinning=True)
    model = nn.Linear(1024, 288, bias=False).to(flavor)  # 9/8 of a power of two
    cached = torch.empty(model.weight.nbytes, dtype=torch.uint8, pin_memory=True).data_ptr()
    assert simulator.is_pinned(cached, 2 << 20), "torch rounds the size up and keeps the block"
    before = simulator.state().host_allocations
    optimizer = torch.optim.SGD(model.parameters())
    with baft_torch.attach(model, optimizer, job="bounce") as ckpt:
        ckpt.resume()
        optimizer.step()
        ckpt.step()
        ckpt.save(durable=False)
        memory = ckpt._session._layout.device_copier.memory
        (address,) = (base + memory._extent.start for base in memory._buffers)
        assert simulator.is_pinned(address, model.weight.nbytes)
        assert not simulator.is_pinned(address, len(memory._extent) + 4096)
    assert simulator.state().host_allocations == before


def pooled_reads(flavor: str) -> None:
    """Reuse the pinned memory of auxiliary state only after its snapshot has ended, and only on the same stream."""
    module, value = torch.get_device_module(flavor), torch.ones(3, device=flavor)

    def read() -> tuple[object, int]:
        reads = PinnedBuffers().begin_reads(value.device)
        reads.enqueue(value)
        return reads, reads.buffers[0].data_ptr()

    held, address = read()
    assert read()[1] != address
    del held
    with module.stream(module.Stream()):
        assert read()[1] != address
    assert read()[1] == address


def pinned_at_resume(flavor: str) -> None:
    """Register a large state in `resume()` after a restart, and keep those slots."""
    device_shard.SMALL_BYTES = 0
    for restarted in (0, 1):
        model = nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8)).to(flavor)
        optimizer = torch.optim.Adam(model.parameters())
        ckpt = baft_torch.attach(model, optimizer, job="early")
        assert ckpt.resume() == ckpt.counters.declares == restarted
        model(torch.ones(2, 8).to(flavor)).sum().backward()
        optimizer.step()
        ckpt.step()
        ckpt.save(durable=False)
        assert ckpt.counters.declares == 1
        ckpt.close()


def gaps(flavor: str) -> None:
    """Launch kernels between the copies, without waiting for a stuck device or changing the script's stream."""
    _gaps.CHUNK_BYTES = 4096
    backend, training = installed(), Training(flavor)
    compute_stream = backend.stream()
    ckpt = training.attach()
    ckpt.resume()
    run_steps(training, ckpt, 3)
    training.update()
    settle(ckpt)
    expected = training.summary()
    backend.simulator.clear_trace()
    backend.hold()
    with without_host_waits():
        ckpt.step()
    assert backend.stream() == compute_stream
    backend.simulator.release()
    training.update()
    settle(ckpt)
    ckpt.close()
    kinds = [op.kind for op in backend.simulator.trace(Kind.KERNEL, Kind.TO_HOST) if op.stream != compute_stream]
    assert kinds.count(Kind.KERNEL) >= 2
    assert kinds[0] is kinds[-1] is Kind.TO_HOST
    resumed = Training(flavor, seed=9)
    with resumed.attach() as ckpt:
        assert ckpt.resume() == 4
        assert resumed.summary() == expected


def main() -> None:
    global RANK
    arguments = options()
    flavor, RANK = arguments["flavor"], int(os.environ.get("RANK", "0"))
    install(flavor, **arguments.pop("simulator", {}))
    device = (RANK + arguments.pop("first_device", 0)) % 2
    installed().simulator.default_stream(device)  # a context on any other device counts as misuse
    torch.get_device_module(flavor).set_device(device)
    if "WORLD_SIZE" in os.environ:
        dist.init_process_group(None if flavor == "cuda" else "hccl")
        assert [device.type for device in dist.group.WORLD._device_types] == [flavor]
    globals()[arguments.pop("scenario")](**arguments)
    if dist.is_initialized():
        dist.barrier()
