"""Check that a MindSpore checkpoint holds all training state. Each check runs in its own process."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any
from unittest import mock

import mindspore as ms
import numpy as np
import pytest
from mindspore import dataset, nn, ops
from mindspore.common.initializer import initializer
from mindspore.experimental import optim
from mindspore.experimental.optim import lr_scheduler
from mindspore.nn.utils import no_init_parameters
from mindspore.train import Model

from baft_mindspore import BaftCallback, attach
from baft_mindspore._gate import GatedOptimizer
from baft_mindspore._state.walk import StateWalk
from baftd.errors import Degraded, ModelMismatch, NotResumable, UsageError
from tests.support.programs.mindspore_checks import Logged, run


def network() -> Any:
    """Create the network of a new attempt."""
    os.environ["BAFTD_INCARNATION"] = os.urandom(16).hex()
    return nn.Dense(16, 8, weight_init="ones", bias_init="ones")


def parameter(value: Any, name: str = "p") -> Any:
    """Create a float32 parameter."""
    return ms.Parameter(ms.Tensor(value, ms.float32), name=name)


@contextlib.contextmanager
def resumed(net: Any, optimizer: Any, job: str = "job", extra: Any = None, **options: Any) -> Iterator[Any]:
    """Attach and resume; save the last step on exit."""
    with contextlib.closing(attach(net, optimizer, job=job, extra=extra, audit=1)) as ckpt:
        ckpt.resume(takeover=True, **options)
        yield ckpt
        ckpt.save(durable=False)
        assert ckpt.counters.torn == 0


def train(job: str, steps: int, make: Any, schedule: Any = None) -> Any:
    """Train up to step `steps` and return the weights."""
    net = network()
    optimizer = make(net.trainable_params())
    extra = {"scheduler": schedule(optimizer)} if schedule else {}
    with resumed(net, optimizer, job, extra) as ckpt:
        for step in range(ckpt.steps, steps):
            optimizer(tuple(one * (step + 1.0) for one in net.trainable_params()))
            for scheduler in extra.values():
                scheduler.step(*([1.0] if isinstance(scheduler, lr_scheduler.ReduceLROnPlateau) else []))
            ckpt.step()
    return net.weight.asnumpy().copy()


def assert_resumes_exactly(job: str, make: Any, schedule: Any = None) -> None:
    """Compare a restarted run with an uninterrupted one, and expect no warning about the state."""
    with Logged() as log:
        train(job, 3, make, schedule)
        np.testing.assert_array_equal(train(job, 6, make, schedule), train(f"{job}-ref", 6, make, schedule), job)
    for event in ("not_saved", "overridden", "parameters_changed", "begins_anew"):
        assert event not in log.text


class Lookahead(nn.Cell):  # type: ignore[misc]
    """An optimizer wrapper with its own state."""

    def __init__(self, weights: Any) -> None:
        super().__init__()
        self.inner = nn.Momentum(weights, 0.01, 0.9)
        self.slow = self.inner.parameters.clone("slow")

    def construct(self, gradients: Any) -> None:
        """Average the weights before the inner update."""
        for slow, fast in zip(self.slow, self.inner.parameters, strict=True):
            ops.assign(slow, (slow + fast) / 2)
            ops.assign(fast, slow)
        self.inner(gradients)


def check_optimizer_state_in_plain_lists() -> None:
    """Save state that get_parameters() omits."""
    assert_resumes_exactly("nadam", optim.NAdam)


def check_wrapped_optimizers() -> None:
    """Unwrap cells; refuse other wrappers with a hint that names the inner optimizer."""
    assert_resumes_exactly("lookahead", Lookahead)
    net = network()
    with pytest.raises(UsageError, match=r"wrapper\.inner"):
        attach(net, SimpleNamespace(inner=nn.SGD(net.trainable_params())), job="job")


def check_schedulers_in_extra() -> None:
    """Resume MindSpore's schedulers, which have no state_dict()."""
    schedules = {
        "step": lambda one: lr_scheduler.StepLR(one, 2),
        "lambda": lambda one: lr_scheduler.LambdaLR(one, lambda epoch: 0.9**epoch),
        "plateau": lambda one: lr_scheduler.ReduceLROnPlateau(one, patience=2),
        "sequence": lambda one: lr_scheduler.SequentialLR(
            one, [lr_scheduler.ConstantLR(one), lr_scheduler.StepLR(one, 2)], [2]
        ),
    }
    for job, schedule in schedules.items():
        assert_resumes_exactly(job, lambda weights: optim.SGD(weights, 0.01), schedule)


def check_unsaved_state_is_reported_in_the_first_run() -> None:
    """Stop the job, and resume it once its accepted scheduler is added as the error advises."""
    net = network()
    optimizer, other = optim.SGD([net.weight], 0.1), nn.Adam([net.bias])
    scheduler = lr_scheduler.StepLR(optimizer, 2)
    extra = {"nested": {"list": []}}

    def train_one_step() -> None:
        with resumed(net, optimizer, extra=extra) as ckpt:
            extra["nested"]["list"].append(parameter(1))
            ckpt.step()

    with pytest.raises(NotResumable, match=r"(?s)extra.nested.list.0.*StepLR sets the learning rate"):
        train_one_step()
    extra["nested"]["list"].clear()
    with mock.patch.dict(os.environ, BAFTD_ACCEPT="scheduler_not_saved,extra_not_restorable"):
        os.environ["BAFTD_INCARNATION"] = os.urandom(16).hex()
        train_one_step()
    os.environ["BAFTD_INCARNATION"] = os.urandom(16).hex()
    with Logged() as log, resumed(net, optimizer, extra={**extra, "scheduler": scheduler, "other": other}) as ckpt:
        assert ckpt.steps == 1
        ckpt.step()
    assert "extra.scheduler.last_epoch" in log.text
    assert "not_saved" not in log.text


def check_all_of_state_dict_is_restored() -> None:
    """Cover buffers of every kind, extra state, hidden cells, and parameters that share a name."""

    class Stateful(nn.Cell):  # type: ignore[misc]
        def __init__(self) -> None:
            super().__init__()
            self.hidden, self.calls = [network()], 0
            for name, size in (("small", 2), ("large", 1 << 15), ("resized", 1 << 15)):
                self.register_buffer(name, ops.zeros(size))

        def get_extra_state(self) -> int:
            return self.calls

        def set_extra_state(self, state: int) -> None:
            self.calls = state

    old, twins = Stateful(), [parameter(1), parameter(2)]
    grid = ms.Tensor(np.arange(6, dtype=np.float32).reshape(2, 3))
    lazy = {"transposed": grid.T, "row": grid[1], "head": grid[0], "mask": grid > 2, "empty": ops.zeros(0)}
    with resumed(old, [], extra={"twins": twins}) as ckpt:
        for step in range(3):
            for name, value in {"small": old.small + 1, "large": old.large + 2, "resized": grid, **lazy}.items():
                old.register_buffer(name, value)
            ops.assign(old.hidden[0].bias, old.hidden[0].bias + 1)
            old.calls = step
            ckpt.step()
    new, twins = Stateful(), [parameter(0), parameter(0)]
    with resumed(new, [], extra={"twins": twins}):
        assert new.state_dict().keys() == old.state_dict().keys()
        for name, buffer in old.named_buffers():
            np.testing.assert_array_equal(getattr(new, name).asnumpy(), buffer.asnumpy(), name)
        assert (new.calls, float(new.hidden[0].bias[0]), [float(one) for one in twins]) == (2, 4, [1, 2])


def check_parameters_that_change_during_training() -> None:
    """Save replaced, retyped and added parameters, and warn before the restart needs them."""
    net = network()
    with Logged() as log, resumed(net, []) as ckpt:
        ckpt.step()
        net.bias = parameter([7] * 8, "renamed")
        ckpt.step()
        assert "parameters_changed" not in log.text
        net.added = parameter(5, "added")
        ckpt.step()
        net.weight.set_dtype(ms.float16)
        ckpt.step()
    assert "after resume(): added, weight" in log.text
    with pytest.raises(ModelMismatch, match="added: only in the checkpoint"), resumed(network(), []):
        pass
    net = network()
    net.added = parameter(0, "added")
    net.weight.set_dtype(ms.float16)
    with resumed(net, []):
        assert (float(net.added), float(net.bias[0]), float(net.weight[0, 0])) == (5, 7, 1)


def check_a_failed_walk_never_commits() -> None:
    """Skip every step while a new parameter cannot be registered, then save all of it."""
    net = network()
    with mock.patch.dict(os.environ, BAFTD_ACCEPT="state_not_savable"), resumed(net, []) as ckpt:
        ckpt.step()
        net.added = parameter(5, "added")
        with mock.patch.object(net.added, "_data_ptr", return_value=0):
            for _ in range(3):
                ckpt.step()
                with pytest.raises(Degraded):
                    ckpt.save(durable=False)
        ckpt.step()
    net = network()
    net.added = parameter(0, "added")
    with resumed(net, []) as ckpt:
        assert (ckpt.steps, float(net.added)) == (5, 5)


def check_a_changed_learning_rate() -> None:
    """Scale a lowered rate by an edit, replace it on request, and leave a running schedule alone."""

    def attempt(rate: float, **options: Any) -> tuple[float, bool]:
        net = network()
        optimizer = nn.Momentum([{"params": net.trainable_params(), "lr": rate / 128}], 1.0, 0.9)
        current = optimizer.learning_rate[0]
        with Logged() as log, resumed(net, optimizer, **options) as ckpt:
            found = float(current)
            ops.assign(current, current / 2)
            ckpt.step()
        return 128 * found, f"The learning rate is now {found}" in log.text

    results = [attempt(8.0), attempt(8.0), attempt(64.0)]
    assert results == [(8, False), (4, False), (16, True)], results
    assert [attempt(32.0, keep=("lr",)), attempt(32.0, keep=("lr",))] == [(32, True), (16, False)]
    assert attempt(1.0, keep="lr", reshard=True) == (1, True)
    with pytest.raises(UsageError, match="'rl'"):
        attempt(1.0, keep=("rl",))


def check_a_kept_rate_continues_its_schedule() -> None:
    """Scale a scheduled rate by the change of its base value."""
    for base, expected in ((1.0, 1.0), (8.0, 4.0), (8.0, 2.0)):
        net = network()
        optimizer = optim.SGD(net.trainable_params(), base)
        scheduler = lr_scheduler.ExponentialLR(optimizer, 0.5)
        with resumed(net, optimizer, extra={"scheduler": scheduler}, keep=("lr",)) as ckpt:
            assert float(optimizer.param_groups[0]["lr"]) == expected
            scheduler.step()
            ckpt.step()


def check_the_callback_keeps_a_longer_rate_table() -> None:
    """Extend a finished run by an epoch, which changes the shape of the learning rate."""
    for epochs, rate in ((1, 0.5), (2, 0.25)):
        net = network()
        model = Model(net, optimizer=nn.SGD(net.trainable_params(), [rate] * epochs))
        data = dataset.NumpySlicesDataset(np.ones((1, 16), np.float32), ["x"]).batch(1)
        model.train(epochs, data, callbacks=[BaftCallback("job", model, keep=("lr",))])
    assert float(net.bias[0]) == 1 - 0.5 - 0.25


def check_the_gate_passes_any_arguments() -> None:
    """Compile positional, keyword and empty calls. The gate precedes each update that is given a tensor."""

    class Update(nn.Cell):  # type: ignore[misc]
        def __init__(self) -> None:
            super().__init__()
            self.weight = parameter([0])

        def construct(self, gradients: Any = None, scale: Any = 1.0, mode: str = "add") -> Any:
            change = ops.ones(1) if gradients is None else gradients[0] * scale
            return ops.assign_add(self.weight, change if mode == "add" else -change)

    class Step(nn.Cell):  # type: ignore[misc]
        def __init__(self, optimizer: Any) -> None:
            super().__init__()
            self.optimizer = optimizer

        def construct(self, x: Any) -> Any:
            self.optimizer((x,), x + 1)
            self.optimizer([x], 2.0, mode="subtract")
            self.optimizer(scale=x * 2, gradients=(x, None))
            self.optimizer({0: x})
            self.optimizer()
            return x

    ms.set_context(mode=ms.GRAPH_MODE)
    update, seen = Update(), []
    weight = update.weight.asnumpy()
    Step(GatedOptimizer(update, lambda: seen.append(float(weight[0]))))(ms.Tensor([2.0])).asnumpy()
    assert [*seen, float(update.weight.asnumpy()[0])] == [0, 6, 2, 10, 13]


def check_lazy_parameters_train_and_resume_as_without_baftd() -> None:
    """Initialize what `no_init_parameters()` deferred, including a parameter in a plain list."""

    def train(job: str) -> list[bytes]:
        os.environ["BAFTD_INCARNATION"] = os.urandom(16).hex()
        ms.set_seed(1)
        with no_init_parameters():
            net = nn.SequentialCell(nn.Dense(16, 8), nn.Dense(8, 16))
            net[0].spare = {"all": [ms.Parameter(initializer("ones", [4]), name="spare")]}
            optimizer = nn.Momentum(net.trainable_params(), 0.1, 0.9)
        assert net[0].weight.has_init
        model, rows = Model(net, nn.MSELoss(), optimizer), np.ones((4, 16), np.float32)
        data = dataset.NumpySlicesDataset((rows, rows), ["x", "y"], shuffle=False).batch(2)
        model.train(1, data, callbacks=[BaftCallback(job, model)] if job else None)
        assert net[0].spare["all"][0].has_init == (not job)
        return [one.get_bytes() for one in optimizer.get_parameters()]

    for mode in (ms.PYNATIVE_MODE, ms.GRAPH_MODE):
        ms.set_context(mode=mode)
        expected = train("")
        assert train(f"lazy{mode}") == expected
        with Logged() as log:
            assert train(f"lazy{mode}") == expected
        assert "nothing_left" in log.text


def check_shared_memory_is_restored() -> None:
    """`load_param_into_net` and `set_data` share memory between parameters, until one of them is set again."""

    def train(job: str, steps: int, shared_at_start: bool, changes: dict[int, str]) -> list[bytes]:
        net, teacher = network(), network()
        if shared_at_start:
            ms.load_param_into_net(teacher, net.parameters_dict())
        optimizer = nn.SGD(net.trainable_params(), 0.1)
        with resumed(net, optimizer, job, {"teacher": teacher}) as ckpt:
            for step in range(ckpt.steps, steps):
                optimizer(tuple(ops.ones_like(one) for one in net.trainable_params()))
                if step in changes:
                    teacher.weight.set_data(net.weight if changes[step] == "share" else net.weight * 1.0)
                ckpt.step()
        return [one.get_bytes() for one in (*net.get_parameters(), *teacher.get_parameters())]

    cases = [(True, {}), (True, {0: "copy"}), (True, {1: "copy"}), (False, {1: "share"})]
    for mode in (ms.PYNATIVE_MODE, ms.GRAPH_MODE):
        ms.set_context(mode=mode)
        for number, case in enumerate(cases):
            train(f"cut{mode}{number}", 2, *case)
            assert train(f"cut{mode}{number}", 4, *case) == train(f"whole{mode}{number}", 4, *case), (mode, case)


def check_eager_random_operators_continue() -> None:
    """Each call of `ops.standard_normal` takes the next seed of a sequence."""

    def draw(job: str, steps: int) -> list[bytes]:
        ms.set_seed(1)
        net, drawn = network(), []
        with resumed(net, nn.SGD(net.trainable_params()), job) as ckpt:
            for _ in range(ckpt.steps, steps):
                drawn.append(ops.standard_normal((4,)).get_bytes())
                ckpt.step()
        return drawn

    expected = draw("whole", 4)
    assert len(set(expected)) == 4
    assert draw("cut", 2) + draw("cut", 4) == expected


def check_generators_of_cells_continue() -> None:
    """Also in a list, and in a cell of `extra` that has no parameters."""

    def draw(job: str, steps: int) -> list[object]:
        net, noise, drawn = network(), nn.Identity(), []
        net.generator, net.others, noise.generator = ms.Generator(), [np.random.default_rng(0)], ms.Generator()
        with resumed(net, nn.SGD(net.trainable_params()), job, {"noise": noise}) as ckpt:
            for _ in range(ckpt.steps, steps):
                offsets = [int(cell.generator._step(ms.Tensor(4, ms.int64))[1]) for cell in (net, noise)]
                drawn.append((offsets, net.others[0].random()))
                ckpt.step()
        return drawn

    with Logged() as log:
        assert draw("cut", 3) + draw("cut", 5) == draw("whole", 5)
    assert "unsaved_state" not in log.text


def check_a_shortened_table_of_rates_is_explained() -> None:
    """Scripts with their own resume often cut off the rates that they have used."""
    net = network()
    with resumed(net, nn.SGD(net.trainable_params(), [0.1] * 6)) as ckpt:
        ckpt.step()
    net = network()
    with pytest.raises(ModelMismatch, match=r"4 values in the script, but 6 .*remove that resume"):
        resumed(net, nn.SGD(net.trainable_params(), [0.1] * 4)).__enter__()


def check_a_compiled_call_needs_no_new_walk() -> None:
    """A walk at every step would cost more than the rest of the step boundary."""
    ms.set_context(mode=ms.GRAPH_MODE)
    net, x = nn.Dense(2, 2), ms.Tensor(np.ones((1, 2), np.float32))
    net.later = {}
    net(x)
    walk = StateWalk({"network": net})
    net(x)
    net.later = {}
    assert not walk.changed()
    net.later["average"] = ms.Parameter(x, name="average")
    assert walk.changed()


def main() -> None:
    """Run the check named on the command line."""
    run(globals())


if __name__ == "__main__":
    main()
