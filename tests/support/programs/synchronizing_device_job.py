"""A plain script, DeepSpeed and Megatron-Core on the simulated device, where each synchronizes the whole device."""

from __future__ import annotations

import gc
import os
import sys
import threading
import warnings
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

import baft_torch
from baftd.scheduling.events import EventKind, unpack_events
from baftd.wire.messages import CopyPlan, Timings
from scripts.harness.device.simulator import Kind
from scripts.harness.device.torch_backend import install, installed
from tests.support.framework_jobs import digest, options, report

WARMUP, STEPS = 3, 5
COPY_TIME = 0.05
Step = Callable[[], object]


class Link:
    """Delays each snapshot's copy until the host reaches the update, or a synchronization has nothing else to await.

    The outcome then depends only on the order of calls, and not on how fast the host is.
    """

    def __init__(self, flavor: str) -> None:
        self.simulator = installed().simulator
        self.synchronizations = 0
        self._ticket = 0
        extension = torch._C if flavor == "cuda" else sys.modules["torch_npu._C"]
        self._wrappers = [
            (owner, name, self._wrap(getattr(owner, name)))
            for owner, name in (
                (extension, f"_{flavor}_synchronize"),
                (extension, f"_{flavor}_emptyCache"),
                (torch._C, "_accelerator_synchronizeDevice"),
            )
        ]
        for each in self._wrappers:
            setattr(*each)

    def _wrap(self, original: Callable[..., None]) -> Callable[..., None]:
        def synchronize(*index: int) -> None:
            self.synchronizations += 1
            torch.accelerator.current_stream().synchronize()
            self.release()
            original(*index)

        return synchronize

    def release(self) -> None:
        if self._ticket:
            self.simulator.release(self._ticket)
        self._ticket = 0

    def run(self, ckpt: baft_torch.Checkpointer, steps: list[Step]) -> list[dict[str, float]]:
        """Run each step behind a snapshot. Return its stall in synchronizations, and its other times, in seconds."""
        session, simulator = ckpt._session, self.simulator
        state, deliver, fence = session._state, session._state.on_message, session.fence
        state.on_message = lambda message: isinstance(message, CopyPlan) or deliver(message)
        session.fence = lambda *args, **kwargs: self.release() or fence(*args, **kwargs)
        reports: dict[int, Timings] = {}
        found = {}
        ckpt.resume()
        steps[0]()
        for number, step in enumerate([steps[0]] * WARMUP + steps + [steps[0]] * 2):
            assert session.settle(30.0)
            simulator.drain()
            measured = WARMUP <= number < WARMUP + len(steps)
            if measured:
                (tensors,) = session._layout.device_copier.tensors
                session._snapshots._timeline._send = lambda build: reports.setdefault((each := build()).step, each)
                simulator.configure(to_host_rate=tensors.total / COPY_TIME)
                handle = tensors.streams.stream("copy")
                self._ticket = simulator.hold(handle)
            simulator.clear_trace()
            ckpt.step()
            before = self.synchronizations
            step()
            simulator.drain()
            if measured:
                copies = [each for each in simulator.trace(Kind.TO_HOST) if each.stream == handle]
                work = [each for each in simulator.trace(Kind.KERNEL) if each.label == "work"]
                found[ckpt.steps] = {
                    "synchronizations": self.synchronizations - before,
                    "work_after_copy": sum(each.start_ns >= copies[-1].end_ns for each in work),
                    "copy": (copies[-1].end_ns - copies[0].start_ns) * 1e-9,
                }
            simulator.configure(to_host_rate=1e10)
        for number, figures in found.items():
            timings, events = reports[number], list(unpack_events(reports[number].events))
            barrier = sum(each.end - each.begin for each in events if each.kind is EventKind.FENCE)
            figures["stall"] = (timings.fence_ns - barrier) * 1e-9
        return list(found.values())

    def assert_unwrapped(self) -> None:
        assert all(getattr(owner, name) is wrapper for owner, name, wrapper in self._wrappers)


def new_model(device: str) -> nn.Module:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(64, 256), nn.Dropout(0.1), nn.Linear(256, 1)).to(device)
    model.register_forward_hook(lambda *_: installed().compute(0, label="work"))
    return model


def script(flavor: str) -> None:
    link, module, model = Link(flavor), torch.get_device_module(flavor), new_model(flavor)
    optimizer = torch.optim.AdamW(model.parameters())
    imported_early = module.synchronize

    def in_thread() -> None:
        thread = threading.Thread(target=module.synchronize)
        thread.start()
        thread.join(30)

    def step_with(call: Step) -> Step:
        def step() -> None:
            call()
            model(torch.ones(2, 64, device=flavor)).sum().backward()
            optimizer.step()
            optimizer.zero_grad()

        return step

    calls = {
        "none": lambda: None,
        "imported early": imported_early,
        "accelerator": torch.accelerator.synchronize,
        "by name": lambda: module.synchronize(f"{flavor}:0"),
        "empty_cache": module.empty_cache,
        "stream": lambda: module.current_stream().synchronize(),
        "other device": lambda: module.synchronize(1),
        "other thread": in_thread,
    }
    with baft_torch.attach(model, optimizer, job="script", audit=0) as ckpt:
        steps = link.run(ckpt, list(map(step_with, calls.values())))
    link.assert_unwrapped()
    report(**dict(zip(calls, steps, strict=True)))


def deepspeed(flavor: str, *, zero: dict[str, Any], old_timer: bool = False) -> None:
    """Train with DeepSpeed's default timers, without and with baftd."""
    os.environ.update(DS_ACCELERATOR=flavor, RANK="0", LOCAL_RANK="0", WORLD_SIZE="1", LOCAL_WORLD_SIZE="1")
    import deepspeed as package

    from baft_torch.integrations.deepspeed import attach

    gc.freeze()
    dist.init_process_group("nccl", store=dist.HashStore(), rank=0, world_size=1)
    link, config = Link(flavor), {"train_batch_size": 2, "zero_optimization": zero}

    def new_engine() -> tuple[Any, Step]:
        model = new_model(flavor)
        engine = package.initialize(model=model, optimizer=torch.optim.AdamW(model.parameters()), config=config)[0]
        if old_timer:
            del engine.tput_timer.sync_current_stream
            engine.tput_timer._synchronize = torch.cuda.synchronize

        def step() -> None:
            engine.backward(engine(torch.ones(2, 64, device=flavor)).sum())
            engine.step()

        return engine, step

    engine, step = new_engine()
    settings = dict(vars(engine.tput_timer.config)), vars(engine.tput_timer).get("sync_current_stream")
    with attach(engine, job="deepspeed", audit=0) as ckpt:
        steps = link.run(ckpt, [step] * STEPS)
    assert settings == (vars(engine.tput_timer.config), vars(engine.tput_timer).get("sync_current_stream"))
    plain, step = new_engine()
    for _ in range(engine.global_steps):
        before = link.synchronizations
        step()
    assert digest(plain.module.state_dict()) == digest(engine.module.state_dict())
    report(steps=steps, synchronizations_without_baftd=link.synchronizations - before)


def megatron(flavor: str) -> None:
    """Train a two-stage GPT with Megatron's schedule, first with `batch_p2p_sync` and then without."""
    torch.compile = lambda function=None, **_: function or (lambda inner: inner)  # the simulated device has none
    from megatron.core import parallel_state
    from megatron.core.distributed import DistributedDataParallel, DistributedDataParallelConfig
    from megatron.core.models.gpt import GPTModel
    from megatron.core.models.gpt.gpt_layer_specs import get_gpt_layer_local_spec
    from megatron.core.optimizer import OptimizerConfig, get_megatron_optimizer
    from megatron.core.pipeline_parallel import get_forward_backward_func
    from megatron.core.tensor_parallel import model_parallel_cuda_manual_seed
    from megatron.core.transformer import TransformerConfig

    from baft_torch.integrations.megatron import attach

    dist.init_process_group("nccl")
    parallel_state.initialize_model_parallel(1, 2)
    model_parallel_cuda_manual_seed(1)
    link, first = Link(flavor), dist.get_rank() == 0
    config = TransformerConfig(
        num_layers=2, hidden_size=16, num_attention_heads=2, use_cpu_initialization=True,
        pipeline_model_parallel_size=2, pipeline_dtype=torch.float32,
    )  # fmt: skip
    assert config.batch_p2p_sync
    model = GPTModel(config, get_gpt_layer_local_spec(), 32, 8, pre_process=first, post_process=not first).to(flavor)
    model.register_forward_hook(lambda *_: installed().compute(0, label="work"))
    model = DistributedDataParallel(config, DistributedDataParallelConfig(), model)
    optimizer = get_megatron_optimizer(OptimizerConfig(lr=1e-2, clip_grad=0.0), [model])
    tokens, positions = torch.randint(32, (2, 8)).to(flavor), torch.arange(8).expand(2, -1).to(flavor)
    mask = torch.ones(1, 1, 8, 8, dtype=torch.bool).triu(1).to(flavor)

    def forward(_: object, model: nn.Module) -> Any:
        return model(tokens, positions, mask, labels=tokens), lambda output: (output.mean(), {})

    def step_with(synchronize: bool) -> Step:
        def step() -> None:
            config.batch_p2p_sync = synchronize
            model.zero_grad_buffer()
            get_forward_backward_func()(
                forward_step_func=forward, data_iterator=None, model=[model], num_microbatches=2, seq_length=8,
                micro_batch_size=2, forward_only=False,
            )  # fmt: skip
            optimizer.step()

        return step

    with attach([model], optimizer, job="megatron", audit=0) as ckpt:
        *default, without = link.run(ckpt, [step_with(True)] * 3 + [step_with(False)])
    report(default=default, without=without)
    dist.barrier()


def main() -> None:
    arguments = options()
    warnings.simplefilter("ignore")
    install(arguments["flavor"])
    torch.set_num_threads(1)
    globals()[arguments.pop("scenario")](**arguments)
