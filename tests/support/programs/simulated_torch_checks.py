"""Check the simulated PyTorch backend. Run under `torch_run`; with a file name, also as rank 0 of two."""

from __future__ import annotations

import copy
import subprocess
import sys

import pytest
import torch
import torch._dynamo  # DDP would import it while the other rank waits, which can outlast the device's hang timeout
import torch.distributed as dist
from torch import nn

from scripts.harness.device.torch_backend import installed

backend = installed()
device, simulator = backend.flavor, backend.simulator
module = torch.get_device_module(device)


def device_bytes(tensor: torch.Tensor) -> bytes:
    return simulator.read(tensor.data_ptr(), tensor.nbytes)


def host_syncs() -> int:
    return simulator.counters().host_syncs


def make_model() -> nn.Module:
    torch.manual_seed(0)
    layers = (
        nn.Conv2d(1, 2, 3, bias=False),
        nn.BatchNorm2d(2),
        nn.ReLU(),
        nn.Flatten(),
        nn.Linear(8, 4),
        nn.LayerNorm(4),
    )
    return nn.Sequential(*layers)


def train(model: nn.Module, batch: torch.Tensor) -> None:
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    for _ in range(3):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(batch), torch.arange(4, device=batch.device)).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()


def check_training_matches_the_cpu_without_synchronizing() -> None:
    reference, batch = make_model(), torch.randn(4, 1, 4, 4)
    model = copy.deepcopy(copy.deepcopy(reference).to(device))
    train(reference, batch)
    before = host_syncs()
    train(model, batch.pin_memory().to(device, non_blocking=True))
    assert host_syncs() == before
    torch.testing.assert_close(model.state_dict(), reference.state_dict(), check_device=False)


def check_operators_with_gpu_only_kernels() -> None:
    def run(values: torch.Tensor) -> list[torch.Tensor]:
        normalized = nn.functional.rms_norm(values.requires_grad_(), [8])
        attended = nn.functional.scaled_dot_product_attention(normalized, values, values, is_causal=True)
        return torch._foreach_mul(torch.autograd.grad(attended.sum(), values), 2)

    values = torch.randn(1, 2, 4, 8)
    torch.testing.assert_close(run(values.to(device)), run(values), check_device=False)


def check_reads_synchronize() -> None:
    ones, before = torch.ones(2, 3, device=device), host_syncs()
    assert (ones.sum().item(), ones.t()[1].cpu().tolist(), torch.equal(ones, ones)) == (6, [1, 1], True)
    assert host_syncs() == before + 3
    with pytest.raises(RuntimeError, match="same device"):
        ones + torch.ones(2, 3)


def check_each_device_has_its_own_random_state() -> None:
    host, first, second = torch.get_rng_state(), module.get_rng_state(0), module.get_rng_state(1)
    ones = torch.ones(64, device=f"{device}:1")
    masks = [torch.dropout(ones, 0.5, True) for _ in range(2)]
    module.set_rng_state(second, 1)
    assert [torch.equal(mask, torch.dropout(ones, 0.5, True)) for mask in (masks[0], masks[0])] == [True, False]
    assert torch.equal(host, torch.get_rng_state())
    assert torch.equal(first, module.get_rng_state(0))


def check_effects_follow_the_stream() -> None:
    tensor = torch.zeros(4, dtype=torch.uint8, device=device)
    simulator.drain()
    ticket = backend.hold()
    tensor += 1
    assert device_bytes(tensor) == bytes(4)
    if device != "other":
        early, late = (torch.empty(2, dtype=torch.uint8, pin_memory=True) for _ in range(2))
        side, done = module.Stream(), module.current_stream().record_event()
        with module.stream(side):
            early.copy_(torch.cat([tensor[::4], tensor[3:]]), non_blocking=True)
            side.synchronize()
            side.wait_event(done)
            torch._foreach_copy_([late], [tensor[:2]], non_blocking=True)
        assert not done.query()
        simulator.release(ticket)
        side.synchronize()
        assert (early.tolist(), late.tolist()) == ([0, 0], [1, 1])
        start = side.record_event(module.Event(enable_timing=True))
        simulator.launch(side.stream_id, 0.001)
        end = side.record_event(module.Event(enable_timing=True))
        end.synchronize()
        assert start.elapsed_time(end) > 0.999
    simulator.release()
    module.synchronize()
    assert device_bytes(tensor) == bytes([1] * 4)


def check_process_group(store: str, rank: int) -> None:
    module.set_device(rank)
    name = {"cuda": "nccl", "npu": "hccl", "other": "occl"}[device]
    dist.init_process_group(name, init_method=f"file://{store}", rank=rank, world_size=2)
    with pytest.raises(RuntimeError, match="device type cpu"):
        dist.all_reduce(torch.ones(1))
    host_group = dist.new_group(backend="gloo")
    total = torch.full((2,), rank + 1.0, device=device)
    if rank == 0:  # the wait returns although rank 1 has not issued the operation
        dist.all_reduce(total, async_op=True).wait()
    dist.all_reduce(torch.ones(1), group=host_group)
    if rank == 1:
        dist.all_reduce(total)
    assert total.tolist() == [3, 3]
    dist.send(total * 2, 1) if rank == 0 else dist.recv(total, 0)
    assert total.tolist() == [3 * (rank + 1)] * 2

    model = nn.parallel.DistributedDataParallel(make_model().to(device), device_ids=[rank])
    torch.manual_seed(rank)
    train(model, torch.randn(4, 1, 4, 4, device=device))
    weights = [None, None]
    dist.all_gather_object(weights, [parameter.tolist() for parameter in model.parameters()])
    assert weights[0] == weights[1] != [parameter.tolist() for parameter in make_model().parameters()]
    dist.barrier()
    dist.destroy_process_group()


def main(store: str = "", rank: str = "0") -> None:
    if rank == "0":
        assert (hasattr(module, "cudart"), hasattr(module, "Stream")) == (device == "cuda", device != "other")
        check_training_matches_the_cpu_without_synchronizing()
        check_operators_with_gpu_only_kernels()
        check_reads_synchronize()
        check_each_device_has_its_own_random_state()
        check_effects_follow_the_stream()
    if store and rank == "0":
        with subprocess.Popen([sys.executable, __file__, store, "1"]) as peer:
            try:
                check_process_group(store, 0)
                assert peer.wait(60) == 0
            finally:
                peer.kill()
    elif store:
        check_process_group(store, 1)
    simulator.assert_clean(released=False)


if __name__ == "__main__":
    main(*sys.argv[1:])
