"""A small PanGu-style GPT, trained by MindSpore as a pipeline over processes, with a snapshot at every step.

Run the demo, which trains, kills a stage, restores and compares every loss:

    python scripts/examples/pangu_mindspore.py

Or start one process per stage yourself:

    baftd start
    export WORLD_SIZE=2 MASTER_PORT=29500
    for RANK in 0 1; do RANK=$RANK python scripts/examples/pangu_mindspore.py --steps 100 & done; wait

Runs on CPUs in PyNative mode, with a handwritten 1F1B schedule. Kill any process at any time and restart all of them:
the job resumes with the same losses as an uninterrupted run. Only the lines marked `# baftd` are specific to baftd.
"""

from __future__ import annotations

import argparse
import datetime
import math
import os
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import mindspore as ms
import mindspore.mint.distributed as dist
import numpy as np
from mindspore import Tensor, amp, dataset, nn, ops
from pangu_model import Config, Head, WarmUpCosine, decay_groups, layers, text

import baft_mindspore  # baftd
from baft_mindspore import EventKind  # baftd

MICRO_BATCHES, MICRO_BATCH = 4, 4
WORLD = "mccl_world_group"
"""MindSpore's name for the group of all processes."""


class Stage(nn.Cell):  # type: ignore[misc]
    """The layers of one pipeline stage. The last stage also computes the loss."""

    def __init__(self, config: Config, stage: int, stages: int) -> None:
        super().__init__()
        first, end = (1 + config.layers * index // stages for index in (stage, stage + 1))
        self.layers = nn.SequentialCell(layers(config, first if stage else 0, end))  # layer 0 is the embedding
        self.head = Head(config) if stage == stages - 1 else None

    def construct(self, x: Any, target: Any = None) -> Any:
        """Map tokens or the previous stage's output to hidden states, or to the loss on the last stage."""
        h = self.layers(x)
        return h if self.head is None else self.head(h, target)


class Pipeline:
    """The 1F1B schedule of one rank.

    The backward pass recomputes the forward pass, so a stage stores only the inputs of in-flight micro-batches.
    """

    def __init__(self, net: Stage, rank: int, stages: int, shape: tuple[int, ...], ckpt: Any) -> None:
        """Create the schedule. `shape` is the shape of one micro-batch's hidden states."""
        self.net, self.rank, self.stages, self.shape, self.ckpt = net, rank, stages, shape, ckpt
        self.first, self.last = rank == 0, rank == stages - 1
        gradients = ops.GradOperation(get_all=not self.first, get_by_list=True, sens_param=True)
        self.gradients = gradients(net, ms.ParameterTuple(net.trainable_params()))
        self.sent: list[Any] = []

    def step(self, batch: Any, scale: Any) -> tuple[float, list[Any]]:
        """Return the mean loss (0.0 except on the last stage) and the summed gradients, multiplied by `scale`."""
        inputs: dict[int, tuple[Any, ...]] = {}
        loss, total = 0.0, []
        for kind, micro in self.order():
            if kind is EventKind.FORWARD:
                rows = batch[micro * MICRO_BATCH : (micro + 1) * MICRO_BATCH]
                x = rows[:, :-1] if self.first else self.receive(self.rank - 1)
                inputs[micro] = (x, rows[:, 1:]) if self.last else (x,)
                with self.ckpt.operation(kind, self.rank, micro):  # baftd
                    out = self.net(*inputs[micro])
                if self.last:
                    loss += float(out) / MICRO_BATCHES
                else:
                    self.send(out, self.rank + 1)
            else:
                output_grad = scale / MICRO_BATCHES if self.last else self.receive(self.rank + 1)
                with self.ckpt.operation(kind, self.rank, micro):  # baftd
                    grads = self.gradients(*inputs.pop(micro), output_grad)
                    input_grads, param_grads = (None, grads) if self.first else grads
                    total = [a + b for a, b in zip(total, param_grads, strict=True)] if total else list(param_grads)
                if input_grads is not None:
                    self.send(input_grads[0], self.rank - 1)
        with self.ckpt.window(EventKind.WAIT_SEND):  # baftd
            for _, request in self.sent:
                request.wait()
        self.sent.clear()
        return loss, total

    def order(self) -> Iterator[tuple[EventKind, int]]:
        """Yield this stage's operations in order: warm-up forwards, then alternating forward and backward."""
        warmup = min(MICRO_BATCHES, self.stages - 1 - self.rank)
        for micro in range(warmup):
            yield EventKind.FORWARD, micro
        for micro in range(MICRO_BATCHES):
            if micro + warmup < MICRO_BATCHES:
                yield EventKind.FORWARD, micro + warmup
            yield EventKind.BACKWARD, micro

    def receive(self, source: int) -> Any:
        """Receive hidden states or their gradient from a neighboring stage."""
        buffer = Tensor(np.empty(self.shape, np.float16))
        with self.ckpt.window():  # baftd
            dist.recv(buffer, source, group=WORLD)
        return buffer.astype(ms.float32)

    def send(self, tensor: Any, to: int) -> None:
        """Send asynchronously in half precision. Gradients may overflow; loss scaling handles that."""
        half = tensor.astype(ms.float16)
        self.sent.append((half, dist.isend(half, to, group=WORLD)))  # keep the tensor alive until it is sent

    def norm(self, gradients: Sequence[Any]) -> float:
        """Return the global gradient norm. It is non-finite on all stages if it is on any."""
        squares = Tensor(np.float32([sum(float(each.square().sum()) for each in gradients)]))
        with self.ckpt.window(EventKind.WAIT_COLLECTIVE):  # baftd
            dist.all_reduce(squares, group=WORLD)
        return math.sqrt(float(squares[0]))


def init_process_group(rank: int, stages: int) -> None:
    """Configure MindSpore and create the process group through a TCP store on rank 0, without a scheduler process."""
    from mindspore.communication.management import _init_with_store
    from mindspore.mint.distributed import distributed

    ms.set_device("CPU")
    ms.set_context(mode=ms.PYNATIVE_MODE)
    ms.runtime.launch_blocking()
    ms.device_context.cpu.op_tuning.threads_num(1)  # the processes share the cores
    store = dist.TCPStore("127.0.0.1", int(os.environ["MASTER_PORT"]), stages, rank == 0)
    _init_with_store(
        backend="mccl", timeout=datetime.timedelta(seconds=60), world_size=stages, rank=rank, store=store
    )  # fmt: skip
    # MindSpore 2.10 looks up point-to-point ranks under the Ascend name of the group.
    distributed._GROUP_RANK_CACHE["hccl_world_group"] = rank
    distributed._GROUP_SIZE_CACHE["hccl_world_group"] = stages
    dist.barrier(WORLD)


def train_step(pipeline: Pipeline, optimizer: Any, scaler: Any, batch: Any) -> tuple[float, float]:
    """Run one step and return the loss (last stage only) and the gradient norm.

    If the gradients overflow, skip the update and lower the loss scale.
    """
    loss, scaled = pipeline.step(batch, scaler.scale_value)
    gradients = scaler.unscale(tuple(scaled))
    norm = pipeline.norm(gradients)
    scaler.adjust(Tensor(math.isfinite(norm)))
    if math.isfinite(norm):
        optimizer(tuple(each / max(1.0, norm) for each in gradients))
    return loss, norm


def main() -> None:
    """Train one stage."""
    parser = argparse.ArgumentParser(description="A small PanGu-style GPT as a pipeline over processes.")
    parser.add_argument("--job", default="pangu")
    parser.add_argument("--steps", type=int, default=100)
    parser.add_argument("--width", type=int, default=64)
    parser.add_argument("--layers", type=int, default=4)
    parser.add_argument("--log", type=Path, help="write one line per step: step, loss (hexadecimal), seconds")
    args = parser.parse_args()
    rank, stages = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])

    init_process_group(rank, stages)
    config = Config(width=args.width, layers=args.layers)
    net = Stage(config, rank, stages)
    dataset.config.set_seed(7)  # the same order on all stages; ms.set_seed() would change it
    parameters = net.trainable_params()
    optimizer = nn.AdamWeightDecay(decay_groups(parameters, 0.1), WarmUpCosine(2e-3, 20, 1000))
    scaler = amp.DynamicLossScaler(2.0**28, 2, 10)

    with baft_mindspore.attach(net, optimizer, job=args.job, extra={"scaler": scaler}) as ckpt:  # baftd
        ckpt.pipeline(rank, stages, MICRO_BATCHES)  # baftd
        start = time.perf_counter()
        first = ckpt.resume()  # baftd
        print(f"resumed step={first} seconds={time.perf_counter() - start:.3f}", flush=True)
        pipeline = Pipeline(net, rank, stages, (MICRO_BATCH, config.length, config.width), ckpt)
        start = time.perf_counter()
        for step, batch in enumerate(batches(config, first, args.steps), first):
            loss, norm = train_step(pipeline, optimizer, scaler, batch)
            now = time.perf_counter()
            report(args.log, step, loss, norm, now - start)
            start = now
            ckpt.step()  # baftd


def batches(config: Config, first: int, steps: int) -> Iterator[Any]:
    """Yield the batches of steps `first` to `steps`, each of shape (MICRO_BATCHES * MICRO_BATCH, length + 1)."""
    data = text(config.length, MICRO_BATCHES * MICRO_BATCH)
    data.set_init_step(first)
    epochs = -(-steps // data.get_dataset_size())
    iterator = data.create_tuple_iterator(num_epochs=epochs)
    while first < steps:
        for (batch,) in iterator:
            if first < steps:
                yield batch
            first += 1


def report(log: Path | None, step: int, loss: float, norm: float, seconds: float) -> None:
    """Log the step, or print progress on the last stage, which has the loss."""
    if log is not None:
        with log.open("a") as out:
            out.write(f"{step} {loss.hex()} {seconds:.6f}\n")
    elif loss and (step + 1) % 10 == 0:
        print(f"step {step + 1:4}  loss {loss:.4f}  gradient norm {norm:.3f}", flush=True)


if __name__ == "__main__":
    if "RANK" in os.environ:
        main()
    else:
        import pangu_demonstration

        raise SystemExit(pangu_demonstration.main())
