"""A small MindSpore training job that tests run as a subprocess, using `Model.train` or a custom loop.

    python -m tests.support.programs.mindspore_job --kind graph --steps 20 --out DIR [--no-baft] [--kill STEP]

Each rank appends "step loss" lines, with the loss as a hexadecimal float, to DIR/losses-<start>-<rank>.
"""

from __future__ import annotations

import argparse
import ctypes
import datetime
import hashlib
import os
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import mindspore as ms
import numpy as np
from mindspore import dataset, nn, ops
from mindspore.train import Model

import baft_mindspore
from baft_client.source import Counters
from tests.support.programs.mindspore_probe import RunProbe

PR_SET_PDEATHSIG = 1
SETTLE = 30.0
"""Seconds to wait for the commit of the last snapshot and a slot for the next."""
IN, HIDDEN, CLASSES, ROWS, BATCH = 32, 64, 8, 72, 8
"""An epoch has nine steps."""
OPTIMIZERS = {
    "adam": lambda params, rate: nn.Adam(params, rate),
    "adamw": lambda params, rate: nn.AdamWeightDecay(params, rate, weight_decay=0.01),
    "momentum": lambda params, rate: nn.Momentum(params, rate, 0.9),
    "sgd": lambda params, rate: nn.SGD(params, rate, momentum=0.9),
}
KINDS = ("graph", "pynative", "loop", "compiled")
"""`Model.train` in both modes, a custom loop, and a custom loop whose whole step is compiled."""


class Net(nn.Cell):  # type: ignore[misc]
    """Two dense layers and a batch norm, whose statistics change in the forward pass."""

    def __init__(self) -> None:
        super().__init__()
        self.first = nn.Dense(IN, HIDDEN)
        self.norm = nn.BatchNorm1d(HIDDEN)
        self.last = nn.Dense(HIDDEN, CLASSES)

    def construct(self, x: Any) -> Any:
        """Map (batch, IN) to (batch, CLASSES)."""
        return self.last(ops.relu(self.norm(self.first(x))))


class Losses(RunProbe):
    """Writes each step's loss, and kills the process before a chosen step boundary. It runs before `BaftCallback`."""

    def __init__(self, out: Path, kill: int) -> None:
        self.file = out.open("a", buffering=1)
        self.weights = out.with_name(out.name.replace("losses", "weights")).open("a", buffering=1)
        self.kill = kill
        self.first = -1
        self.baft: baft_mindspore.BaftCallback | None = None

    def on_train_step_end(self, run_context: Any) -> None:
        """Record the step, before its boundary."""
        params = run_context.original_args()
        self.add(params.cur_step_num, params.net_outputs)
        self.write_digest(int(params.cur_step_num), params.optimizer)
        if self.baft is not None and self.baft.ckpt is not None:
            # A step may be skipped on a machine too busy to free a slot in time; the tests count steps.
            self.baft.ckpt._session.settle(SETTLE)

    def on_train_begin(self, run_context: Any) -> None:
        """Record the restored state."""
        params = run_context.original_args()
        self.write_digest(int(params.cur_step_num), params.optimizer)

    def write_digest(self, step: int, optimizer: Any) -> None:
        """Write a digest of the optimizer's parameters after `step` steps."""
        found = hashlib.sha256()
        for parameter in optimizer.get_parameters():
            found.update(parameter.asnumpy().tobytes())
        self.weights.write(f"{step} {found.hexdigest()}\n")

    def add(self, step: int, loss: Any) -> None:
        """Write the loss of a step, counted from 1, or kill the process."""
        if self.first < 0:
            self.first = step - 1
        if step == self.kill:
            os.kill(os.getpid(), signal.SIGKILL)
        self.file.write(f"{step - 1} {float(loss.asnumpy()).hex()}\n")


def batches(rank: int, world: int) -> Any:
    """Return a shuffled dataset that is the same in every run."""
    rng = np.random.RandomState(5)
    x = rng.randn(ROWS * world, IN).astype(np.float32)
    y = x[:, :CLASSES].argmax(1).astype(np.int32)
    made = dataset.NumpySlicesDataset((x, y), ["x", "y"], shuffle=True, num_shards=world, shard_id=rank)
    return made.batch(BATCH, drop_remainder=True)


def join(world: int, rank: int) -> None:
    """Join a group without a scheduler process. This starts in 3 s and does not hang."""
    from mindspore.communication import management
    from mindspore.mint.distributed import TCPStore

    if not hasattr(management, "_init_with_store"):  # before MindSpore 2.9
        join_with_scheduler(world, rank)
        return
    store = TCPStore("127.0.0.1", int(os.environ["MASTER_PORT"]), world, rank == 0)
    management._init_with_store(
        backend="mccl", timeout=datetime.timedelta(seconds=60), world_size=world, rank=rank, store=store
    )  # fmt: skip


def join_with_scheduler(world: int, rank: int) -> None:
    """Join a group as under msrun. Rank 0 forks the scheduler, which dies with it."""
    os.environ.update(
        MS_WORKER_NUM=str(world), MS_SCHED_HOST="127.0.0.1", MS_SCHED_PORT=os.environ["MASTER_PORT"],
        MS_RETRY_INTERVAL_LOWER="1", MS_RETRY_INTERVAL_UPPER="1",
    )  # fmt: skip
    if rank == 0 and os.fork() == 0:
        try:
            ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
            os.environ["MS_ROLE"] = "MS_SCHED"
            ms.communication.init("mccl")
        finally:
            os._exit(0)
    os.environ.update(MS_ROLE="MS_WORKER", MS_NODE_ID=str(rank))
    ms.communication.init("mccl")


def main() -> None:
    """Train."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--kind", choices=KINDS, required=True)
    parser.add_argument("--optimizer", choices=list(OPTIMIZERS), default="adam")
    parser.add_argument("--steps", type=int, default=18)
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--start", default="0")
    parser.add_argument("--job", default="job")
    parser.add_argument("--no-baft", action="store_true")
    parser.add_argument("--kill", type=int, default=-1)
    parser.add_argument("--reshard", action="store_true")
    args = parser.parse_args()
    rank, world = int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1"))
    ms.set_device("CPU")
    ms.set_context(mode=ms.GRAPH_MODE if args.kind == "graph" else ms.PYNATIVE_MODE)
    if args.kind != "graph":
        ms.runtime.launch_blocking()
    ms.set_seed(7)
    if world > 1:
        join(world, rank)
        ms.set_auto_parallel_context(parallel_mode="data_parallel", gradients_mean=True)
    net = Net()
    optimizer = OPTIMIZERS[args.optimizer](net.trainable_params(), nn.CosineDecayLR(1e-4, 1e-2, 40))
    losses = Losses(args.out / f"losses-{args.start}-{rank}", args.kill)
    if args.kind in ("loop", "compiled"):
        loop(args, net, optimizer, losses, batches(rank, world))
        return
    model = Model(net, nn.CrossEntropyLoss(), optimizer)
    callbacks: list[Any] = [losses]
    if not args.no_baft:
        losses.baft = baft_mindspore.BaftCallback(args.job, model, audit=1, reshard=args.reshard)
        callbacks.append(losses.baft)
    data = batches(rank, world)
    model.train(args.steps // data.get_dataset_size(), data, callbacks=callbacks)
    if not args.no_baft:
        report(args, losses.first, callbacks[1].counters)


def loop(args: argparse.Namespace, net: Any, optimizer: Any, losses: Losses, data: Any) -> None:
    """Train with a custom loop."""
    loss_of = nn.CrossEntropyLoss()

    def forward(x: Any, y: Any) -> Any:
        return loss_of(net(x), y)

    gradients_of = ms.value_and_grad(forward, None, optimizer.parameters)

    def train(x: Any, y: Any) -> Any:
        loss, gradients = gradients_of(x, y)
        return ops.depend(loss, optimizer(gradients))

    update = ms.jit(train) if args.kind == "compiled" else train
    ckpt = None if args.no_baft else baft_mindspore.attach(net, optimizer, job=args.job, audit=1)
    first = ckpt.resume() if ckpt else 0
    epochs = args.steps // data.get_dataset_size()
    batches = ckpt.batches(data, epochs) if ckpt else all_batches(data, epochs)
    for step, (x, y) in enumerate(batches, first + 1):
        losses.add(step, update(x, y))
        if ckpt:
            ckpt._session.settle(SETTLE)
            ckpt.step()
    if ckpt:
        ckpt.finish()
        ckpt.close()
        report(args, first, ckpt.counters)


def all_batches(data: Any, epochs: int) -> Iterator[Any]:
    """Yield all batches of all epochs."""
    batches = data.create_tuple_iterator(num_epochs=epochs)
    for _ in range(epochs):
        yield from batches


def report(args: argparse.Namespace, first: int, counters: Counters) -> None:
    """Print the counters and the first step for the test."""
    rank = os.environ.get("RANK", "0")
    print(f"rank {rank} torn {counters.torn} sealed {counters.sealed} skipped {counters.skipped}", flush=True)
    print(f"rank {rank} begins at step {first}", flush=True)


if __name__ == "__main__":
    main()
