"""Checks of the MindSpore adapter that need MindSpore and a daemon. Each check runs in its own process.

    python -m tests.support.programs.mindspore_checks --kind NAME

A check is a function of this module whose name starts with `check_`. It fails by raising AssertionError.
"""

from __future__ import annotations

import argparse
import logging
import os
import random
import re
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from typing import Any

import mindspore as ms
import numpy as np
import pytest
from mindspore import dataset, nn, ops
from mindspore.experimental import optim

import baft_mindspore
from baftd.errors import Degraded, ModelMismatch, Unreachable, UsageError

WIDTH = 64


class Net(nn.Cell):  # type: ignore[misc]
    """Two dense layers."""

    def __init__(self) -> None:
        super().__init__()
        self.first = nn.Dense(WIDTH, WIDTH)
        self.last = nn.Dense(WIDTH, 4)

    def construct(self, x: Any) -> Any:
        """Map (rows, WIDTH) to (rows, 4)."""
        return self.last(ops.relu(self.first(x)))


class Loop:
    """A network and its optimizer, attached to a job."""

    def __init__(self, job: str, make: Any = nn.Adam, **more: Any) -> None:
        self.net = Net()
        self.optimizer = make(self.net.trainable_params(), 1e-2)
        self._gradients = ms.value_and_grad(self._forward, None, self.optimizer.parameters)
        self.ckpt = baft_mindspore.attach(self.net, self.optimizer, job=job, **{"audit": 1, **more})

    def _forward(self, x: Any) -> Any:
        return (self.net(x) ** 2).mean()

    def step(self, seed: int, *, overflow: bool = False) -> None:
        """Run forward, backward and, unless `overflow`, the update."""
        x = ms.Tensor(np.random.RandomState(seed).randn(8, WIDTH).astype(np.float32))
        _, gradients = self._gradients(x)
        if not overflow:
            self.optimizer(gradients)

    def boundary(self) -> None:
        """Wait for a free slot, so that a busy machine causes no skip, and call `step()`."""
        self.ckpt._session.settle(20.0)
        self.ckpt.step()

    def state(self) -> dict[str, bytes]:
        """Return the bytes of all parameters."""
        return {one.name: one.parameter.get_bytes() for one in self.ckpt._parameters.named}


def again(job: str, **more: Any) -> Loop:
    """Start a new attempt of the job in the same process."""
    os.environ["BAFTD_INCARNATION"] = os.urandom(16).hex()
    return Loop(job, **more)


def check_a_restored_run_goes_on_as_it_would_have() -> None:
    """Restore in place, even after a step. Other ways of loading freeze the weights in PYNATIVE mode."""
    one = Loop("same")
    assert one.ckpt.resume() == 0
    for seed in range(4):
        one.step(seed)
        one.boundary()
    one.ckpt.save(durable=False)
    saved = one.state()
    one.step(4)
    expected = one.state()
    one.ckpt.close()
    two = again("same")
    two.step(99)
    assert two.state() != saved
    assert two.ckpt.resume(takeover=True) == 4
    assert two.state() == saved
    two.step(4)
    assert two.state() == expected
    two.ckpt.close()


def check_newer_optimizers_have_other_names_for_the_same() -> None:
    """Cover the `mindspore.experimental` optimizers, on which `mindspore.mint` builds.

    They keep learning rates in groups, and have different update counters or none.
    """
    for make in (optim.AdamW, optim.SGD, optim.Adagrad):
        name = make.__name__
        one = Loop(name, make)
        one.ckpt.resume()
        for seed in range(4):
            one.step(seed)
            ops.assign(one.optimizer.param_groups[0]["lr"], ms.Tensor(1e-2 / (seed + 1)))
            one.boundary()
        assert one.ckpt._session.clock_windows._copy_overlaps, "the copy is concurrent, with or without a counter"
        one.ckpt.save(durable=False)
        saved = one.state()
        one.step(4)
        expected = one.state()
        one.ckpt.close()
        two = again(name, make=make)
        assert two.ckpt.resume(takeover=True) == 4
        assert two.state() == saved
        two.step(4)
        assert two.state() == expected
        assert two.ckpt.updates == 5
        two.ckpt.close()


class Descent(nn.Optimizer):  # type: ignore[misc]
    """Inherits `global_step` and never increments it, like the offloaded optimizer of PanGu-alpha."""

    def __init__(self, parameters: Any, rate: float) -> None:
        super().__init__(rate, parameters)

    def construct(self, gradients: Any) -> None:
        """Update the weights."""
        for weight, gradient in zip(self.parameters, gradients):  # noqa: B905  MindSpore compiles this
            ops.assign_sub(weight, gradient * self.get_lr())


class CountingDescent(Descent):
    """Has a counter of its own, which starts at -1 like that of `mint.optim.AdamW`."""

    def __init__(self, parameters: Any, rate: float) -> None:
        super().__init__(parameters, rate)
        self.ticks = ms.Parameter(ms.Tensor([-1.0], ms.float32), name="ticks")

    def construct(self, gradients: Any) -> None:
        """Count, and update the weights."""
        ops.assign_add(self.ticks, ms.Tensor([1.0], ms.float32))
        super().construct(gradients)


def train_with_own_optimizers() -> None:
    """Keep the steps without an update and the last step, and notice an update that bypasses the hooks."""
    for make in (Descent, CountingDescent):
        one = again(make.__name__, make=make, audit=0)
        one.ckpt.resume()
        with Logged() as log:
            for seed in range(7):
                one.step(seed, overflow=seed in (0, 1, 4))
                one.boundary()
            assert one.ckpt._session.clock_windows._copy_overlaps
            one.ckpt.save(durable=False)
        assert (one.ckpt.updates, one.ckpt.counters.skipped, one.ckpt.counters.torn) == (4, {}, 0)
        assert "no_gate" not in log.text
        saved = one.state()
        one.step(7)
        one.boundary()
        one.optimizer.construct(one._gradients(ms.Tensor(np.ones((8, WIDTH), np.float32)))[1])
        with pytest.raises(Degraded):
            one.ckpt.save(durable=False)
        assert one.ckpt.updates == 6
        one.ckpt.close()
        two = again(make.__name__, make=make)
        assert (two.ckpt.resume(takeover=True), two.ckpt.updates, two.state()) == (7, 4, saved)
        two.ckpt.close()


def check_own_optimizers_need_no_particular_counter() -> None:
    """See `train_with_own_optimizers`."""
    train_with_own_optimizers()


def check_python_and_numpy_rngs_are_restored() -> None:
    """Restore both RNGs although restoring the dataset seed reseeds them."""
    one = Loop("rng")
    one.ckpt.resume()
    random.random(), np.random.rand()
    one.step(0)
    one.boundary()
    one.ckpt.save(durable=False)
    expected = random.random(), np.random.rand()
    one.ckpt.close()
    two = again("rng")
    assert two.ckpt.resume(takeover=True) == 1
    assert (random.random(), np.random.rand()) == expected
    two.ckpt.close()


def check_weights_may_be_updated_without_an_optimizer() -> None:
    """Announce manual updates with `fence()`."""
    net = Net()
    ckpt = baft_mindspore.attach(net, [], job="none", audit=1)
    ckpt.resume()
    for _ in range(3):
        ckpt.fence()
        net.first.weight.asnumpy()[...] += 1.0
        ckpt._session.settle(20.0)
        ckpt.step()
    ckpt.save(durable=False)
    assert (ckpt.counters.sealed, ckpt.counters.torn, ckpt.updates) == (3, 0, 3)
    ckpt.close()


def check_an_overflow_step_is_a_boundary_without_an_update() -> None:
    """Seal the snapshots before and at an overflow step, in which no hook is expected to fire."""
    loop = Loop("overflow")
    loop.ckpt.resume()
    for seed in range(6):
        loop.step(seed, overflow=seed in (3, 4))
        loop.boundary()
    loop.ckpt.save(durable=False)
    counters = loop.ckpt.counters
    assert (counters.sealed, counters.torn, counters.skipped) == (6, 0, {}), counters
    assert (loop.ckpt.steps, loop.ckpt.updates) == (6, 4)
    loop.ckpt.close()


def check_a_parameter_that_is_changed_before_the_update_costs_its_snapshot() -> None:
    """Detect a write that bypasses all hooks with the mutation check, and name the parameter."""
    loop = Loop("changed", audit=0)
    loop.ckpt.resume()
    for seed in range(3):
        loop.step(seed)
        loop.boundary()
    assert loop.ckpt._session.clock_windows._copy_overlaps, "the copy is concurrent with the next step"
    loop.net.first.weight.asnumpy()[...] += 1.0
    with Logged() as logged:
        loop.step(3)
    assert loop.ckpt.counters.torn == 1
    assert "first.weight" in logged.text
    loop.ckpt.close()


def check_a_parameter_that_is_swapped_during_its_copy_costs_its_snapshot() -> None:
    """Detect a write that is undone before the update."""
    loop = Loop("swapped", audit=0)
    loop.ckpt.resume()
    session = loop.ckpt._session
    session._snapshots._outside_rate = lambda: 0  # the copy waits until the weight is swapped
    for seed in range(3):
        loop.step(seed)
        loop.boundary()
    weight = loop.net.first.weight.asnumpy()
    weight *= -1
    assert session._layout.writer.flush(30)
    weight *= -1
    with Logged() as logged:
        loop.step(3)
    assert loop.ckpt.counters.torn == 1
    assert "first.weight" in logged.text
    loop.ckpt.close()


def check_a_parameter_that_was_given_other_memory_is_found_again() -> None:
    """Follow a parameter that `set_data` has turned into an alias of another tensor."""
    loop = Loop("moved")
    loop.ckpt.resume()
    loop.step(0)
    loop.boundary()
    table = ms.Parameter(ms.Tensor(np.zeros((WIDTH, WIDTH), np.float32)), name="other")
    loop.net.first.weight.set_data(table)
    loop.boundary()
    loop.ckpt.save(durable=False)
    saved = loop.state()
    loop.ckpt.close()
    two = again("moved")
    assert two.ckpt.resume(takeover=True) == 2
    assert two.state() == saved
    two.ckpt.close()


def check_a_loop_gets_the_batches_that_are_left() -> None:
    """Keep the first run's order although the dataset had no seed, and yield nothing once all epochs are done."""

    def run(loop: Loop, stop: int) -> list[float]:
        seen = []
        data = dataset.NumpySlicesDataset(np.arange(12, dtype=np.float32), shuffle=True).batch(2)
        for number, (x,) in enumerate(loop.ckpt.batches(data, 2)):
            seen.append(float(x.sum().asnumpy()))
            loop.step(number)
            loop.boundary()
            if len(seen) == stop:
                break
        loop.ckpt.save(durable=False)
        loop.ckpt.close()
        return seen

    first = Loop("left")
    first.ckpt.resume()
    head = run(first, 8)
    second = again("left")
    assert second.ckpt.resume(takeover=True) == 8
    tail = run(second, -1)
    assert (len(head), len(tail)) == (8, 4)
    assert sum(head + tail) == 2 * sum(range(12)), "each number once in each epoch"
    done = again("left")
    assert done.ckpt.resume(takeover=True) == 12
    assert run(done, -1) == []


def check_every_type_comes_back_as_it_was() -> None:
    """Restore dtypes that NumPy lacks, by copying raw bytes."""

    class Odd(Net):
        def __init__(self, fill: int) -> None:
            super().__init__()
            values = np.arange(6, dtype=np.int8).reshape(2, 3) + fill
            self.shadow = ms.Parameter(ms.Tensor(values.astype(np.float32)).astype(ms.bfloat16), name="shadow")
            self.half = ms.Parameter(ms.Tensor(values.astype(np.float16)), name="half")
            self.packed = ms.Parameter(ms.Tensor(values, ms.qint4x2), name="packed")
            self.whole = ms.Parameter(ms.Tensor(values), name="whole")
            self.flag = ms.Parameter(ms.Tensor(bool(fill % 2)), name="flag")

    def made(fill: int) -> tuple[Any, Any]:
        net = Odd(fill)
        return net, nn.Momentum(net.trainable_params()[:4], 1e-2, 0.9)

    def state(net: Any) -> dict[str, bytes]:
        return {parameter.name: parameter.get_bytes() for parameter in net.get_parameters()}

    net, optimizer = made(1)
    ckpt = baft_mindspore.attach(net, optimizer, job="odd", audit=1)
    ckpt.resume()
    ckpt.step()
    ckpt.save(durable=False)
    expected = state(net)
    ckpt.close()
    os.environ["BAFTD_INCARNATION"] = os.urandom(16).hex()
    net, optimizer = made(2)
    ckpt = baft_mindspore.attach(net, optimizer, job="odd")
    assert ckpt.resume(takeover=True) == 1
    assert state(net) == expected
    ckpt.close()


def check_a_loss_scaler_and_data_of_the_user_are_kept() -> None:
    """Restore a loss scaler, whose parameters belong to no cell, and plain data."""

    def extra(scale: float) -> dict[str, Any]:
        mine = {"tokens": int(scale), "at": ms.Tensor(scale)}
        return {"scaler": ms.amp.DynamicLossScaler(scale, 2, 50), "mine": mine}

    kept = extra(1024.0)
    loop = Loop("extra", extra=kept)
    loop.ckpt.resume()
    for seed in range(2):
        loop.step(seed)
        kept["scaler"].adjust(ms.Tensor(False))
        kept["mine"]["tokens"] += 1
        loop.boundary()
    loop.ckpt.save(durable=False)
    loop.ckpt.close()
    had = extra(8.0)
    two = again("extra", extra=list(had.items()))  # Earlier releases accept whatever `dict` does.
    assert two.ckpt.resume(takeover=True) == 2
    assert float(had["scaler"].scale_value.asnumpy()) == 256.0
    assert had["mine"]["tokens"] == 1026
    assert float((had["mine"]["at"] + 1).asnumpy()) == 1025.0
    two.ckpt.close()


def check_gradients_that_are_accumulated_over_steps_are_state() -> None:
    """Restore accumulated gradients in place, whatever their names and whether or not a cell holds them."""

    class Accumulating(Net):
        def __init__(self) -> None:
            super().__init__()
            self.inner = ms.ParameterTuple(self.trainable_params()).clone(prefix="accu_grads", init="zeros")

    def made() -> tuple[Any, Any, Any, Any]:
        net = Accumulating()
        optimizer = nn.SGD([one for one in net.get_parameters() if "accu" not in one.name], 1e-2)
        outer = optimizer.parameters.clone(prefix="accumulate_", init="zeros")
        count = ms.Parameter(ms.Tensor(0, ms.int32), name="count")
        extra = {"outer": outer, "count": count, "named": {"again": ms.Parameter(ms.Tensor(0.0), name="again")}}
        return net, outer, count, baft_mindspore.attach(net, optimizer, job="accumulated", audit=1, extra=extra)

    net, outer, count, ckpt = made()
    ckpt.resume()
    for number, one in enumerate((*net.inner, *outer, count)):
        one.asnumpy()[...] = number + 1
    ckpt.step()
    ckpt.save(durable=False)
    ckpt.close()
    os.environ["BAFTD_INCARNATION"] = os.urandom(16).hex()
    net, outer, count, ckpt = made()
    assert ckpt.resume(takeover=True) == 1
    restored = [float(one.asnumpy().max()) for one in (*net.inner, *outer, count)]
    assert restored == [number + 1 for number in range(len(restored))]
    ckpt.close()


def check_another_network_is_refused_by_name() -> None:
    """List every mismatched name, and modify nothing."""
    loop = Loop("mismatch")
    loop.ckpt.resume()
    loop.step(0)
    loop.boundary()
    loop.ckpt.save(durable=False)
    loop.ckpt.close()
    os.environ["BAFTD_INCARNATION"] = os.urandom(16).hex()
    net = nn.SequentialCell(nn.Dense(WIDTH, 8), nn.Dense(8, 4))
    ckpt = baft_mindspore.attach(net, nn.SGD(net.trainable_params(), 1e-2), job="mismatch")
    before = net[0].weight.get_bytes()
    with pytest.raises(ModelMismatch, match=r"first\.weight: only in the checkpoint") as caught:
        ckpt.resume(takeover=True)
    assert "0.weight: not in the checkpoint" in str(caught.value)
    assert net[0].weight.get_bytes() == before
    ckpt.close()


def check_an_imported_checkpoint_may_have_weights_alone_and_more_than_the_job() -> None:
    """Import weights with extra scalars, as MindSpore scripts save them. Reject a missing weight."""

    def take_in(job: str, saved: Any, **more: Any) -> Loop:
        with tempfile.TemporaryDirectory() as folder:
            ms.save_checkpoint(saved, f"{folder}/net.ckpt", append_dict={"loss_scale": 1024.0, "epoch_num": 3})
            command = [sys.executable, "-m", "baftd.cli.main", "import", folder, "--job", job, "--step", "5"]
            subprocess.run(command, check=True, timeout=60, capture_output=True)
        return again(job, **more)

    before = Net()
    loop = take_in("weights", before)
    with Logged() as logged:
        assert loop.ckpt.resume() == 5
    assert loop.net.first.weight.get_bytes() == before.first.weight.get_bytes()
    assert loop.net.last.bias.get_bytes() == before.last.bias.get_bytes()
    assert re.search(r"\[begins_anew\] .*moment1\.first\.weight", logged.text)
    assert re.search(r"\[not_taken\] .*: loss_scale could", logged.text)
    loop.ckpt.close()
    loop = take_in("less", before.first)
    with pytest.raises(ModelMismatch, match=r"last\.weight: not in the checkpoint"):
        loop.ckpt.resume()
    loop.ckpt.close()


def check_an_import_may_lack_statistics_that_mindformers_never_saves() -> None:
    from baft_mindspore._state.parameters import Parameters, find_parameters

    net = nn.Dense(2, 2)
    optimizer = nn.SGD(net.trainable_params(), 0.1)
    net.expert_load = ms.Parameter(ms.ops.zeros(2), name="expert_load", requires_grad=False)
    assert set(Parameters(find_parameters(net, [optimizer])).sources_for_import(())) == {"weight", "bias"}


def check_wrong_arguments_get_one_sentence() -> None:
    """Say what is wrong and how to fix it."""
    net = Net()
    optimizer = nn.Adam(net.trainable_params(), 1e-2)
    for arguments, message in (
        ((net.trainable_params(), optimizer), "invalid network.*got list"),
        ((net, "adam"), "expected a mindspore.nn.Optimizer, got str"),
    ):
        with pytest.raises(UsageError, match=message):
            baft_mindspore.attach(*arguments, job="wrong")
    for more, message in (({"stable": ["no.such.*"]}, "no.such.*"), ({"extra": {"a": 3}}, "extra['a'] is a int")):
        with pytest.raises(UsageError, match=re.escape(message)):
            baft_mindspore.attach(net, optimizer, job="wrong", **more)  # type: ignore[arg-type]


def check_without_a_daemon_a_run_begins_only_if_it_is_told_to() -> None:
    """Require `fresh=True` without a daemon, and then train without snapshots."""
    os.environ["BAFTD_RUN_DIR"] += "-nobody"
    os.environ["BAFTD_CONNECT_TIMEOUT"] = "0.2 s"
    loop = Loop("alone")
    with pytest.raises(Unreachable, match=r"baftd\.sock"):
        loop.ckpt.resume()
    loop.ckpt.close()
    loop = again("alone")
    assert loop.ckpt.resume(fresh=True) == 0
    for seed in range(3):
        loop.step(seed)
        loop.ckpt.step()
    assert loop.ckpt.counters.skipped == {"no_daemon": 3}
    loop.ckpt.close()


class Logged(logging.Handler):
    """Captures baftd's log output inside a with block."""

    def __init__(self) -> None:
        super().__init__()
        self.text = ""
        self.events = []

    def emit(self, record: logging.LogRecord) -> None:
        """Append one line."""
        self.text += record.getMessage() + "\n"
        self.events.append(record.msg)

    def __enter__(self) -> Logged:
        logging.getLogger("baftd").addHandler(self)
        return self

    def __exit__(self, *error: object) -> None:
        logging.getLogger("baftd").removeHandler(self)


def run(checks: Mapping[str, Any]) -> None:
    """Run the check named on the command line. `checks` is a module's namespace."""
    found = {name.removeprefix("check_"): check for name, check in checks.items() if name.startswith("check_")}
    parser = argparse.ArgumentParser()
    parser.add_argument("--kind", choices=sorted(found), required=True)
    parser.add_argument("--steps")
    parser.add_argument("--out")
    parser.add_argument("--start")
    args = parser.parse_args()
    ms.set_device("CPU")
    ms.set_context(mode=ms.PYNATIVE_MODE)
    ms.runtime.launch_blocking()
    os.environ["BAFTD_INCARNATION"] = os.urandom(16).hex()
    found[args.kind]()


def main() -> None:
    """Run the check named on the command line."""
    run(globals())


if __name__ == "__main__":
    main()
