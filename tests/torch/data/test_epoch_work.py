"""Work between epochs happens once, an edit after `resume()` stays, and a loop can end an epoch early."""

import re
from uuid import uuid4

import pytest
import torch
from torch.utils.data import DataLoader
from torchdata.stateful_dataloader import StatefulDataLoader

from baftd.errors import NotResumable, UsageError
from tests.support.torch_jobs import attach, make_model, shared_daemon, update, weights
from tests.torch.loops.launch import WithoutBaftd

DATA = torch.arange(24.0).view(8, 3) / 24
EPOCHS = 4


@pytest.fixture(scope="module")
def daemon():
    with shared_daemon() as running:
        yield running


def nothing(_script):
    pass


class Script:
    """Epochs of four batches, with code after `resume()`, at the top of an epoch and at its end."""

    def __init__(self, top=nothing, end=nothing, setup=nothing, from_zero=False):
        self.top, self.end, self.setup, self.from_zero = top, end, setup, from_zero
        self.model = make_model()
        self.model.noise, self.model.batches = torch.ones(()), 0
        self.optimizer = torch.optim.Adam(self.model.parameters(), 0.1)
        self.group = self.optimizer.param_groups[0]
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.5)
        self.state = {"sum": 0.0, "epoch": 0, "means": []}
        self.loader = DataLoader(DATA, 2, shuffle=True)
        self.rates = []

    def attach(self, daemon, job):
        extra = {"scheduler": self.scheduler, "state": self.state}
        return WithoutBaftd() if daemon is None else attach(daemon, job, self.model, self.optimizer, extra=extra)

    def run(self, daemon=None, job="", stop=None):
        """Train, or save and return at the place and step in `stop`."""
        with self.attach(daemon, job) as ckpt:
            ckpt.resume()
            self.setup(self)
            for epoch in range(0 if self.from_zero else ckpt.epoch, EPOCHS):
                self.epoch = epoch
                self.top(self)
                for batch in ckpt.batches(self.loader, self.epoch + 1):
                    self.rates.append(self.group["lr"])
                    self.model.batches += 1
                    update(self.model, self.optimizer, batch + self.model.noise / self.model.batches)
                    self.state["sum"] += batch.sum().item() ** 2
                    ckpt.step()
                    if stop == ("step", ckpt.steps):
                        return ckpt.save(durable=False)
                self.end(self)
                if stop == ("end", ckpt.steps) and self.rates:
                    return ckpt.save(durable=False)
        return weights(self.model), self.state


def decay(script):
    script.group["lr"] *= 0.9


def decay_once(script):
    if script.epoch == 2:
        script.group["lr"] *= 0.1


def assign(script):
    script.group["lr"] = 0.1 * 0.9**script.epoch
    script.state["epoch"] = script.epoch


def reset_sum(script):
    script.state["sum"] = 0.0


def step_scheduler(script):
    script.scheduler.step()


def validate(script):
    script.state["means"].append(script.state["sum"] + len(list(DataLoader(DATA))))


def anneal(script):
    script.model[1].p *= 0.9
    script.model.noise.mul_(0.5)


def assign_attributes(script):
    script.model[1].p = 0.1 * script.epoch
    script.model.batches = 0


WORK = {
    "attributes": (anneal, nothing),
    "attributes at the end": (nothing, anneal),
    "assigned attributes": (assign_attributes, nothing),
    "decay": (decay, nothing),
    "decay in one epoch": (decay_once, validate),
    "assignment": (assign, validate),
    "mean": (reset_sum, validate),
    "scheduler": (nothing, step_scheduler),
    "scheduler at the top": (step_scheduler, nothing),
    "decay at the end": (nothing, decay),
}
STOPS = [("step", 2), ("step", 4), ("step", 6), ("end", 8), ("step", 10), ("step", 13)]


@pytest.mark.sample(7)
@pytest.mark.filterwarnings("ignore:Detected call of")
@pytest.mark.parametrize("from_zero", [False, True])
@pytest.mark.parametrize("work", WORK)
def test_work_between_epochs_happens_once(daemon, work, from_zero, caplog):
    job = uuid4().hex
    for stop in STOPS:
        Script(*WORK[work], from_zero=from_zero).run(daemon, job, stop)
    assert Script(*WORK[work], from_zero=from_zero).run(daemon, job) == Script(*WORK[work]).run()
    assert not re.search(r"\[epoch_\w+\]", caplog.text)


def evaluate(_script):
    list(DataLoader(DATA))


@pytest.mark.parametrize("from_zero", [False, True])
@pytest.mark.parametrize("top", [nothing, evaluate])
def test_random_draws_of_the_set_up_count_once(daemon, top, from_zero):
    job = uuid4().hex
    for stop in [("end", 4), ("step", 6), ("end", 12)]:
        Script(top, setup=evaluate, from_zero=from_zero).run(daemon, job, stop)
    assert Script(top, setup=evaluate, from_zero=from_zero).run(daemon, job) == Script(top, setup=evaluate).run()


def test_random_draws_at_the_start_of_a_phase_are_no_set_up(daemon):
    def launch(daemon, job, phases):
        def train(epochs):
            evaluate(script)
            for epoch in range(ckpt.epoch, epochs):
                for batch in ckpt.batches(script.loader, epoch + 1):
                    update(script.model, script.optimizer, batch)
                    ckpt.step()

        script = Script()
        with script.attach(daemon, job) as ckpt:
            ckpt.resume()
            if 1 in phases:
                train(1)
            if 2 in phases:
                train(3)
            ckpt.save(durable=False)
        return weights(script.model)

    job = uuid4().hex
    launch(daemon, job, [1])
    assert launch(daemon, job, [2]) == launch(daemon, uuid4().hex, [1, 2])


@pytest.mark.parametrize("from_zero", [False, True])
@pytest.mark.parametrize("rate", [0.0125, 0.007], ids=["the scheduler's factor", "another"])
def test_a_rate_that_is_set_after_resume_stays(daemon, rate, from_zero):
    job = uuid4().hex
    Script(end=step_scheduler).run(daemon, job, ("step", 10))
    edited = Script(end=step_scheduler, setup=lambda script: script.group.update(lr=rate), from_zero=from_zero)
    edited.run(daemon, job)
    assert edited.rates == [rate] * 2 + [rate / 2] * 4


def test_the_same_cut_of_the_rate_can_be_made_at_two_launches(daemon):
    job = uuid4().hex
    Script().run(daemon, job, ("step", 2))
    for rate, step in ((0.01, 5), (0.001, 6)):
        edited = Script(setup=lambda script, rate=rate: script.group.update(lr=rate))
        edited.run(daemon, job, ("step", step))
        assert set(edited.rates) == {rate}


def test_saving_before_the_work_at_the_end_stops_a_loop_that_would_skip_it(daemon):
    def train(ckpt):
        ckpt.resume()
        first = ckpt.epoch
        for epoch in range(first, 2):
            for batch in ckpt.batches(script.loader, epoch + 1):
                update(script.model, script.optimizer, batch)
                ckpt.step()
            ckpt.save(durable=False)
            script.scheduler.step()

    script = Script()
    with pytest.raises(NotResumable, match="changed_after_save:scheduler"), script.attach(daemon, uuid4().hex) as ckpt:
        train(ckpt)
    assert script.scheduler.last_epoch == 0, "the job must stop in its first epoch, however long that is"


def test_a_loop_from_zero_may_save_before_the_work_at_the_end(daemon):
    job = uuid4().hex
    for stop in (2, EPOCHS + 1):
        script = Script()
        with script.attach(daemon, job) as ckpt:
            ckpt.resume()
            for epoch in range(EPOCHS):
                for batch in ckpt.batches(script.loader, epoch + 1):
                    update(script.model, script.optimizer, batch)
                    ckpt.step()
                ckpt.save(durable=False)
                if epoch + 1 == stop:
                    break
                script.scheduler.step()
    assert (script.scheduler.last_epoch, script.group["lr"]) == (EPOCHS, 0.1 / 2**EPOCHS)


@pytest.mark.parametrize("ending", ["save", "unnoticed break"])
def test_a_loop_from_zero_resumes_between_epochs(daemon, ending, caplog):
    """The scheduler leaves the rate alone after the third epoch, but its repeated step halves it."""
    job = uuid4().hex
    for epochs in (3, 4):
        script = Script()
        script.scheduler = torch.optim.lr_scheduler.StepLR(script.optimizer, 2, 0.5)
        with script.attach(daemon, job) as ckpt:
            ckpt.resume()
            for epoch in range(epochs):
                held = enumerate(ckpt.batches(script.loader, epoch + 1))
                for index, batch in held:
                    script.rates.append(script.group["lr"])
                    update(script.model, script.optimizer, batch)
                    ckpt.step()
                    if ending != "save" and index == 1:
                        break
                script.scheduler.step()
                if ending == "save":
                    ckpt.save(durable=False)
    assert (script.scheduler.last_epoch, set(script.rates)) == (4, {0.05})
    assert "[changed_after_save]" not in caplog.text


class Crash(Exception):
    pass


def train_short_epochs(daemon, job, style, kind=DataLoader, crash_at=None):
    """Train three batches of each epoch. A crash comes in the forward pass that follows step `crash_at`."""
    script = Script()
    loader = kind(DATA, 2, shuffle=True)
    with script.attach(daemon, job) as ckpt:
        ckpt.resume()
        for epoch in range(ckpt.epoch, EPOCHS):
            if daemon is None or not ckpt.epoch_started:
                decay(script)
            for batch in loader if daemon is None else ckpt.batches(loader, epoch + 1):
                index = ckpt.steps % 3 if daemon is None else ckpt.batch_index
                if style == "break at the top" and (index == 3 or ckpt.steps == 3 * (epoch + 1)):
                    break
                if ckpt.steps == crash_at:
                    raise Crash
                update(script.model, script.optimizer, batch)
                ckpt.step()
                if index == 2 and style != "break at the top":
                    if daemon is not None and "end_epoch" in style:
                        ckpt.end_epoch()
                    if daemon is None or "break" in style:
                        break
                elif daemon is not None and ckpt.steps % 3 == 1:
                    ckpt.save(durable=False)
            script.scheduler.step()
            if daemon is not None and "save" in style:
                ckpt.save(durable=False)
    return weights(script.model)


@pytest.mark.parametrize(
    ("style", "kind"),
    [
        ("break", DataLoader),
        ("break at the top", DataLoader),
        ("end_epoch", DataLoader),
        ("end_epoch", StatefulDataLoader),
        ("end_epoch, break and save", DataLoader),
        ("end_epoch, break and save", StatefulDataLoader),
    ],
)
def test_an_epoch_can_end_early(daemon, style, kind, caplog):
    job = uuid4().hex
    for step in (3, 4, 6, 8):
        with pytest.raises(Crash):
            train_short_epochs(daemon, job, style, kind, step)
    assert train_short_epochs(daemon, job, style, kind) == train_short_epochs(None, "", style, kind)
    assert not re.search(r"\[(epoch|dataloader)_\w+\]", caplog.text)


def test_a_save_after_a_bare_break_stops_a_new_job(daemon):
    with pytest.raises(NotResumable, match=r"ckpt\.end_epoch\(\)"):
        train_short_epochs(daemon, uuid4().hex, "break and save")


def test_a_call_for_the_same_epoch_continues_after_break(daemon):
    script, seen = Script(), []
    with script.attach(daemon, uuid4().hex) as ckpt:
        ckpt.resume()
        with pytest.raises(UsageError, match="outside an epoch"):
            ckpt.end_epoch()
        while ckpt.epoch < 2:
            seen.append(ckpt.epoch_started)
            for batch in ckpt.batches(script.loader, ckpt.epoch + 1):
                update(script.model, script.optimizer, batch)
                ckpt.step()
                if ckpt.batch_index == 1:
                    break
        assert ckpt.steps == 8
    assert seen == [False, True, False, True]


def test_an_offloaded_scalar_is_not_read_between_epochs(daemon):
    model = make_model()
    model.noise = torch.ones(())
    optimizer = torch.optim.Adam(model.parameters())
    storage = model.noise.untyped_storage()
    with attach(daemon, uuid4().hex, model, optimizer) as ckpt:
        ckpt.resume()
        for epoch in range(2):
            storage.resize_(0)
            for batch in ckpt.batches(DataLoader(DATA, 4), epoch + 1):
                storage.resize_(4)
                update(model, optimizer, batch + model.noise.fill_(1))
                ckpt.step()
        assert ckpt.steps == 4


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_a_saved_tensor_can_still_grow_in_place(daemon, dtype):
    def launch(steps):
        model = make_model()
        model.seen = torch.zeros(2, dtype=dtype)
        optimizer = torch.optim.Adam(model.parameters())
        state = {"seen": torch.zeros(2, dtype=dtype)}
        with attach(daemon, job, model, optimizer, extra={"state": state}) as ckpt:
            for step in range(ckpt.resume(), steps):
                update(model, optimizer, DATA)
                for seen in (model.seen, state["seen"]):
                    seen.resize_(step + 3)[-1] = step
                ckpt.step()
                ckpt.save(durable=False)
        return model.seen.tolist(), state["seen"].tolist()

    job = uuid4().hex
    launch(3)
    assert launch(5) == ([0, 0, 0, 1, 2, 3, 4],) * 2
