"""A job that writes its state between `ckpt.step()` and the next update gets right checkpoints, or is stopped."""

from __future__ import annotations

import copy
import pickle
import weakref
from contextlib import closing, suppress
from uuid import uuid4

import pytest
import torch
from torch import nn

import baft_torch
from baft_client.policy import FIRST_STEPS
from baft_torch._observe import aliases
from baftd.errors import Degraded, NotResumable
from scripts.harness.daemon import Daemon, RunDirs
from tests.support.framework_jobs import digest
from tests.support.torch_jobs import shared_daemon

ROW = 1
"""A row that no sample covers."""
LATE = FIRST_STEPS + 3
"""A step at which a healthy job no longer compares its version counters."""


@pytest.fixture(scope="module")
def daemon():
    with closing(RunDirs()) as dirs, Daemon(dirs, interval="1 steps") as running:
        yield running


@pytest.fixture(scope="module")
def idle_daemon():
    with shared_daemon() as running:
        yield running


class Script:
    """A loop with places for other code. `states` has the digest of each step, as the loop body has left it."""

    def __init__(self, max_norm=None):
        torch.manual_seed(0)
        self.model = nn.Sequential(nn.Embedding(64, 8, max_norm=max_norm), nn.Linear(8, 1))
        self.average = copy.deepcopy(self.model[1])
        self.weight = self.model[0].weight
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.001, momentum=0.5)
        self.kept = self.weight.data.view(-1)
        self.call = self.model
        self.states = {}
        self.waited = []

    def attach(self, daemon, job=None, accept="", **options):
        self.job = job or uuid4().hex
        settings = daemon.dirs.settings(accept=accept)
        self.ckpt = baft_torch.attach(
            self.model, self.optimizer, job=self.job, extra={"average": self.average}, settings=settings, **options
        )
        return closing(self.ckpt)

    def digest(self):
        states = self.optimizer.state_dict()["state"]
        moments = {str(index): state["momentum_buffer"] for index, state in states.items()}
        return digest(self.model.state_dict() | self.average.state_dict() | moments)

    def update(self, step, in_forward=id):
        loss = self.call(torch.tensor([step % 64, 7])).square().sum()
        loss.backward()
        in_forward(self)
        self.waited.append(step > 1 and self.ckpt._session._snapshots.snapshot is None)
        self.optimizer.step()
        self.optimizer.zero_grad()
        assert self.ckpt._session.settle(10.0)

    def train(self, steps, top=id, in_forward=id, before=id):
        """Run a loop that ends with `ckpt.step()`."""
        for self.step in range(self.ckpt.resume() + 1, steps + 1):  # noqa: B020
            top(self)
            self.update(self.step, in_forward)
            before(self)
            self.states[self.step] = self.digest()
            self.ckpt.step()

    def train_on(self, steps, top=id, in_forward=id, after=id):
        """Run a loop that has code after `ckpt.step()`."""
        for self.step in range(self.ckpt.resume() + 1, steps + 1):  # noqa: B020
            top(self)
            self.update(self.step, in_forward)
            self.ckpt.step()
            after(self)
            self.states[self.step] = self.digest()

    def resumed_step(self, daemon):
        """Return the step of the job's checkpoint, which must be the state of that step."""
        resumed = Script()
        with resumed.attach(daemon, self.job):
            step = resumed.ckpt.resume()
        assert not step or resumed.digest() == self.states[step]
        return step


def clamp(script):
    with torch.no_grad():
        script.weight[ROW].mul_(0.9)


def write_data(script):
    script.weight.data[ROW] += 1


def write_kept(script):
    script.kept[8 * ROW] += 1


def write_alias_of_a_view(script):
    script.weight.detach()[ROW].data.add_(1)


def assign_data(script):
    script.weight.data = script.weight.data * 0.9


def write_moment(script):
    if state := script.optimizer.state.get(script.weight):
        state["momentum_buffer"].data[ROW] += 1


def write_average(script):
    script.average.weight.data[0, 1] += 1


def write_numpy(script):
    script.weight.detach().numpy()[:] *= 0.9


WRITES = [clamp, write_data, write_kept, write_alias_of_a_view, assign_data, write_moment, write_average, write_numpy]


def events(caplog):
    return {record.msg.name for record in caplog.records} - {"starting_over"}


@pytest.mark.sample(7)
@pytest.mark.parametrize("write", WRITES)
@pytest.mark.parametrize(("loop", "place"), [(Script.train, "top"), (Script.train_on, "in_forward")])
def test_a_write_of_the_next_step_is_left_out(daemon, caplog, loop, place, write):
    script = Script()
    with script.attach(daemon):
        loop(script, 7, **{place: write})
        assert script.ckpt.counters.torn <= 2
        if place == "in_forward":
            script.model(torch.tensor([0]))
        write(script)
    assert script.resumed_step(daemon) == 7
    assert events(caplog) <= {"skipped"}


@pytest.mark.parametrize("loop", [Script.train, Script.train_on])
@pytest.mark.parametrize("audit", [None, 1])
def test_max_norm_loses_no_snapshot(daemon, caplog, loop, audit):
    script = Script(max_norm=1.0)
    with script.attach(daemon, strict=True, audit=audit):
        loop(script, 5)
        script.model(torch.arange(64))
        assert script.ckpt.counters.sealed == 5
        assert b"baft" not in pickle.dumps(script.model)
    assert script.resumed_step(daemon) == 5
    assert not events(caplog)
    assert not any(module._forward_pre_hooks for module in script.model.modules())


def test_a_script_that_calls_only_submodules_is_not_stopped(daemon):
    script = Script(max_norm=1.0)
    script.call = lambda rows: script.model[1](script.model[0](rows))
    with script.attach(daemon):
        script.train_on(7)
        script.call(torch.arange(64))
    assert script.resumed_step(daemon) == 7


def test_in_batches_any_write_at_the_top_belongs_to_the_next_step(daemon, caplog):
    script = Script()
    with script.attach(daemon, strict=True) as ckpt:
        ckpt.resume()
        for step in ckpt.batches(range(1, 9), 1):
            clamp(script)
            if step == 8:
                break
            script.update(step)
            ckpt.step()
            write_average(script)
            script.states[step] = script.digest()
    assert script.resumed_step(daemon) == 7
    assert not events(caplog)


@pytest.mark.parametrize("write", [clamp, write_data, write_kept])
@pytest.mark.parametrize("is_copied", [False, True])
def test_a_rare_write_drops_one_snapshot_and_the_job_does_not_wait(daemon, write, is_copied):
    def write_once(script):
        snapshots = script.ckpt._session._snapshots
        if script.step == LATE - 1 and not is_copied:
            snapshots._outside_rate = lambda: 0
        if script.step == LATE:
            assert not is_copied or snapshots._layout.writer.flush(10.0)
            write(script)

    script = Script()
    with script.attach(daemon, audit=0):
        script.train_on(LATE + 4, after=write_once)
        assert script.ckpt.counters.torn == 1
    assert not any(script.waited)


@pytest.mark.parametrize("write", [clamp, write_data])
def test_writes_that_begin_late_are_saved_again(daemon, write):
    script = Script()
    with script.attach(daemon):
        script.train(LATE + 4, top=lambda script: script.step >= LATE and write(script))
        write(script)
    assert script.resumed_step(daemon) == LATE + 4


def test_an_alias_that_is_kept_from_a_late_step_on_is_watched(daemon):
    def keep(script):
        if script.step == LATE:
            script.kept = script.weight.data.view(-1)

    script = Script()
    with script.attach(daemon, audit=0):
        script.train(LATE + 2, before=keep)
        write_kept(script)
    assert script.resumed_step(daemon) == LATE + 1


@pytest.mark.parametrize("write", [clamp, write_average, write_numpy])
@pytest.mark.parametrize("max_norm", [None, 1.0])
def test_a_late_write_stops_a_new_job_that_has_no_checkpoint_without_it(daemon, write, max_norm):
    script = Script(max_norm)
    with script.attach(daemon), pytest.raises(NotResumable, match=r"last statement.*\n.*BAFTD_ACCEPT=late_write"):
        script.train_on(12, after=write)
    assert script.resumed_step(daemon) == 0


def test_a_write_that_may_be_late_is_saved_once_it_is_accepted(daemon, caplog):
    script = Script()
    with script.attach(daemon, accept="late_write"):
        script.train_on(7, top=clamp)
        clamp(script)
    assert script.resumed_step(daemon) == 7
    assert "late_write" not in events(caplog)


@pytest.mark.parametrize("write", [clamp, write_data])
def test_a_fence_before_the_write_needs_no_setting(daemon, caplog, write):
    script = Script()
    with script.attach(daemon, strict=True):
        script.train_on(7, top=lambda script: (script.ckpt.fence(), write(script)))
    assert script.resumed_step(daemon) == 7
    assert not events(caplog)


def update_average(script):
    script.average.weight.data.lerp_(script.model[1].weight.data + 1, 0.1)


def swap_and_evaluate(script):
    with torch.no_grad():
        script.weight.neg_()
        script.model(torch.tensor([0]))
        script.weight.neg_()


def test_a_fence_after_step_does_not_hide_a_late_write(daemon):
    script = Script()
    with script.attach(daemon), pytest.raises(NotResumable, match=r"(?s)average.*ACCEPT=late_write.*step 1 lacks it"):
        script.train_on(7, after=lambda script: (script.ckpt.fence(), update_average(script)))


@pytest.mark.parametrize(("max_norm", "after"), [(1.0, id), (None, swap_and_evaluate)])
def test_a_fence_after_step_without_a_late_write_stops_nothing(daemon, max_norm, after):
    script = Script(max_norm)
    with script.attach(daemon):
        script.train_on(7, after=lambda script: (script.ckpt.fence(), after(script)))
    assert script.resumed_step(daemon) == 7


def train_past_a_call(script, call, after):
    """Run a loop over `batches()` that clamps at its top, and whose second body goes on after `call` has ended it."""
    ckpt = script.ckpt
    ckpt.resume()
    for step in ckpt.batches(range(1, 6), 1):
        clamp(script)
        script.update(step)
        ckpt.step()
        if step == 2:
            ckpt.fence() if call == "fence" else ckpt.save(durable=False)
            after(script)
        script.states[step] = script.digest()


@pytest.mark.parametrize("call", ["save", "fence"])
def test_in_batches_a_write_after_the_step_was_sealed_stops_a_new_job(daemon, call):
    script = Script()
    with script.attach(daemon), pytest.raises(NotResumable, match=rf"average.weight changes after ckpt.{call}\(\)"):
        train_past_a_call(script, call, update_average)


@pytest.mark.parametrize("call", ["save", "fence"])
def test_in_batches_a_swap_after_the_step_was_sealed_stops_nothing(daemon, call):
    script = Script()
    with script.attach(daemon):
        train_past_a_call(script, call, swap_and_evaluate)
    assert script.resumed_step(daemon) == 5


def test_a_schedule_free_optimizer_may_leave_its_evaluation_mode_after_a_save(daemon, caplog):
    script = Script()
    script.optimizer.param_groups[0]["train_mode"] = False
    with script.attach(daemon):
        train_past_a_call(script, "save", lambda script: script.weight.data.mul_(0.9))
    assert not events(caplog)


@pytest.mark.usefixtures("established_jobs")
def test_an_older_job_is_saved_with_a_warning(daemon, caplog):
    script = Script()
    with script.attach(daemon):
        script.train_on(7, top=clamp)
        clamp(script)
        assert script.ckpt._policy.unrepaired == ("late_write",)
    assert script.resumed_step(daemon) == 7
    assert "model.0.weight changes between" in caplog.text


@pytest.mark.parametrize(
    ("max_norm", "write", "steps"), [(1.0, id, 4), (None, write_data, 4), (None, write_kept, LATE)]
)
def test_a_failure_does_not_save_the_last_step_with_the_next_writes(idle_daemon, max_norm, write, steps):
    script = Script(max_norm)
    with script.attach(idle_daemon):
        script.train(steps, top=lambda script: script.step == 3 and script.ckpt.save(durable=False))
        script.model(torch.arange(64))
        write(script)
        try:
            raise torch.OutOfMemoryError
        except torch.OutOfMemoryError:
            with suppress(Degraded):
                script.ckpt.save(durable=False)
    assert script.resumed_step(idle_daemon) == 2


@pytest.mark.parametrize("has_snapshot", [False, True])
def test_a_model_that_writes_in_any_forward_pass_is_saved_after_a_validation(daemon, idle_daemon, has_snapshot):
    script = Script(max_norm=1.0)
    with script.attach(node := daemon if has_snapshot else idle_daemon):
        script.train_on(4)
        with torch.no_grad():
            script.model(torch.arange(64))
        if not has_snapshot:
            script.states[4] = script.digest()
        script.ckpt.save(durable=False)
    assert script.resumed_step(node) == 4


@pytest.mark.parametrize("has_snapshot", [False, True])
def test_a_swap_through_data_that_is_undone_can_still_be_saved(daemon, idle_daemon, has_snapshot):
    script = Script()
    with script.attach(node := daemon if has_snapshot else idle_daemon, audit=0):
        script.train(4)
        if has_snapshot:  # Once the daemon's plan has arrived, the copy waits for a window.
            assert script.ckpt._session._layout.writer.flush(20.0)
        script.weight.data.neg_()
        script.weight.data.neg_()
        script.ckpt.save(durable=False)
    assert script.resumed_step(node) == 4


def test_a_healthy_job_does_not_wait(daemon, caplog):
    def read(script):
        script.norm = script.weight.data.norm()
        script.last = script.weight.data

    script = Script()
    flat = torch.zeros(2, 64, 8)
    script.weight.data, script.weight.grad = flat[0], flat[1]
    script.optimizer.zero_grad = lambda: flat[1].zero_()
    script.optimizer.register_step_pre_hook(lambda *_: write_data(script))
    with script.attach(daemon, strict=True):
        script.train(6, top=read, in_forward=read, before=lambda script: (write_data(script), write_moment(script)))
    assert not any(script.waited)
    assert not events(caplog)


def test_initializing_after_resume_makes_only_the_first_snapshot_wait(daemon):
    script = Script()
    with script.attach(daemon, strict=True):
        script.train(6, top=lambda script: script.step == 1 and write_data(script))
    assert not any(script.waited[2:])


def test_steps_that_overflow_do_not_make_a_job_wait(daemon):
    script, scaler = Script(), torch.amp.GradScaler("cpu")
    with script.attach(daemon, accept="unsaved_state") as ckpt:
        for step in range(ckpt.resume(), 9):
            scaler.scale(script.model(torch.tensor([0])).sum() * (torch.inf if 2 <= step < 6 else 1)).backward()
            scaler.step(script.optimizer)
            scaler.update()
            script.optimizer.zero_grad()
            write_average(script)
            ckpt.step()
        assert not ckpt._writes.recurs


def test_data_holds_no_memory_and_keeps_its_meaning(daemon, monkeypatch):
    monkeypatch.setattr(aliases, "SWEEP_AT", 8)
    script, original = Script(), torch.Tensor.data
    with script.attach(daemon, audit=0) as ckpt:
        script.train(2)
        assert torch.Tensor.data is original
        unsaved = weakref.ref(torch.ones(3).data)
        assert unsaved() is None
        assert torch.ones(3).to_sparse().data.is_sparse
        version, inputs = script.weight._version, torch.ones(8, requires_grad=True)
        loss = (inputs * script.weight.data).sum() + script.weight.square().sum()
        write_data(script)
        taken = [weakref.ref(script.weight.data) for _ in range(100)]
        assert sum(alias() is not None for alias in taken) < 12
        ckpt.fence()
        assert ckpt.counters.torn == 1
        loss.backward()
        assert script.weight._version == version
        assert not any(alias() is not None for alias in taken)
        for _ in range(100):
            script.weight.data.sum()
        assert len(ckpt._writes._aliases.recent) < 40
    assert "data" not in vars(torch.Tensor)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
@pytest.mark.leaks("the compiler starts a thread for its progress bars")
@pytest.mark.parametrize("backend", ["eager", "aot_eager"])
def test_compiled_code_has_the_same_graphs(daemon, backend):
    def count_graphs(script):
        def forward(rows):
            scale = script.weight.data.mean() + read_eagerly()
            return script.model(rows) * scale

        graphs, compile_graph = [], torch._dynamo.lookup_backend(backend)
        read_eagerly = torch.compiler.disable(lambda: script.weight.data.mean(), recursive=False)
        torch.compiler.reset()
        script.call = torch.compile(forward, backend=lambda *args: graphs.append(0) or compile_graph(*args))
        return graphs

    plain, script = Script(max_norm=1.0), Script(max_norm=1.0)
    expected = count_graphs(plain)
    for step in range(1, 7):
        plain.call(torch.tensor([step, 7])).square().sum().backward()
        plain.optimizer.step()
        plain.optimizer.zero_grad()
    graphs = count_graphs(script)
    with script.attach(daemon):
        script.train(6)
        assert len(graphs) == len(expected)
        assert script.digest() == plain.digest()
        torch.compile(lambda: script.weight.data.mul_(0.5), backend=backend, fullgraph=True)()
    assert script.resumed_step(daemon) == 6
