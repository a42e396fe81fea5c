"""Under `batches()`, a step lasts until the end of the loop body."""

import itertools
import signal
import sys
from contextlib import contextmanager, suppress
from uuid import uuid4

import pytest
import torch
from torch.utils.data import DataLoader

import baft_torch
from baftd.errors import NotResumable
from tests.support.torch_jobs import make_model, shared_daemon, update, weights

DATA = torch.arange(24.0).view(8, 3) / 24
STEPS = 8


class Crash(Exception):
    pass


@pytest.fixture(scope="module")
def daemon():
    with shared_daemon() as running:
        yield running


class Script:
    """Two epochs of four batches, with a scheduler, an average and a validation after `step()`."""

    def __init__(self, daemon, job=None):
        self.daemon, self.job = daemon, job or uuid4().hex
        self.average, self.model = make_model(), make_model()
        self.optimizer = torch.optim.Adam(self.model.parameters(), 0.01)
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.9)
        self.loader = DataLoader(DATA, 2, shuffle=True)

    def again(self):
        return Script(self.daemon, self.job)

    @contextmanager
    def attached(self):
        extra = {"scheduler": self.scheduler, "average": self.average}
        settings = self.daemon.dirs.settings()
        with baft_torch.attach(self.model, self.optimizer, job=self.job, extra=extra, settings=settings) as self.ckpt:
            self.start = self.ckpt.resume()
            yield self.ckpt

    def body(self, batch):
        update(self.model, self.optimizer, batch)
        self.ckpt.step()
        self.late_work()

    @torch.no_grad()
    def late_work(self):
        self.scheduler.step()
        list(DataLoader(DATA))
        for mean, weight in zip(self.average.parameters(), self.model.parameters(), strict=True):
            mean.lerp_(weight, 0.1)

    def result(self):
        return weights(self.model), weights(self.average)

    def run(self):
        with self.attached() as ckpt:
            for batch in ckpt.batches(self.loader, 2):
                self.body(batch)
        return self.result()


def without_baftd():
    script = Script(None)
    for batch in itertools.chain.from_iterable([script.loader] * 2):
        update(script.model, script.optimizer, batch)
        script.late_work()
    return script.result()


def assert_resumes_exactly(script, step):
    resumed = script.again()
    result = resumed.run()
    assert resumed.start == step
    assert result == without_baftd()


class Bar:
    def __init__(self, items):
        self.items = items

    def __iter__(self):
        try:
            for item in self.items:  # noqa: UP028  as tqdm does
                yield item
        finally:
            self.is_closed = True


class Forwarder:
    def __init__(self, items):
        self.items = iter(items)

    def __iter__(self):
        return self

    def __next__(self):
        return next(self.items)


WRAPPERS = {
    "plain": lambda batches: batches,
    "map": lambda batches: map(torch.clone, batches),
    "bar": Bar,
    "bar over map": lambda batches: Bar(map(torch.clone, batches)),
    "iterator class": Forwarder,
}


@pytest.mark.parametrize("wrapper", WRAPPERS)
def test_a_failure_in_the_next_step_keeps_the_whole_body(daemon, wrapper):
    script = Script(daemon)
    with suppress(Crash), script.attached() as ckpt:
        for batch in WRAPPERS[wrapper](ckpt.batches(script.loader, 2)):
            if ckpt.steps == 5:
                raise Crash
            script.body(batch)
    assert_resumes_exactly(script, 5)


@pytest.mark.parametrize("is_held", [False, True])
@pytest.mark.parametrize("wrapper", WRAPPERS)
def test_break_ends_the_step(daemon, wrapper, is_held):
    script = Script(daemon)
    with script.attached() as ckpt:
        held = WRAPPERS[wrapper](ckpt.batches(script.loader, 2)) if is_held else None
        for batch in held or WRAPPERS[wrapper](ckpt.batches(script.loader, 2)):
            script.body(batch)
            if ckpt.steps == 5:
                break
        if not is_held or wrapper in ("plain", "bar"):  # the others leave the loop unnoticed
            script.scheduler.step()
            torch.rand(1)
    assert_resumes_exactly(script, 5)


@pytest.mark.parametrize("wrapper", ["plain", "map"])
def test_weights_that_are_loaded_after_break_are_not_saved_as_the_step(daemon, wrapper):
    script = Script(daemon)
    with script.attached() as ckpt:
        held = WRAPPERS[wrapper](ckpt.batches(script.loader, 2))
        for batch in held:
            script.body(batch)
            if ckpt.steps == 3:
                ckpt.save(durable=False)
            if ckpt.steps == 5:
                break
        for weight in script.model.parameters():
            weight.data.zero_()
    assert_resumes_exactly(script, 3)


def test_a_limit_by_islice_ends_the_step(daemon):
    script = Script(daemon)
    with script.attached() as ckpt:
        for batch in itertools.islice(ckpt.batches(script.loader, 2), 5):
            script.body(batch)
        script.scheduler.step()
    assert_resumes_exactly(script, 5)


def crash():
    raise Crash


@pytest.fixture
def handler_exit():
    previous = signal.signal(signal.SIGUSR2, lambda *_: sys.exit())
    yield lambda: signal.raise_signal(signal.SIGUSR2)
    signal.signal(signal.SIGUSR2, previous)


@pytest.mark.parametrize("how", ["exception", "failure status", "signal handler", "inside a generator"])
def test_an_interrupted_body_is_repeated(daemon, handler_exit, how):
    script = Script(daemon)
    interrupt = {"failure status": lambda: sys.exit(1), "signal handler": handler_exit}.get(how, crash)

    def body(ckpt, batch):
        if ckpt.steps == 4:
            update(script.model, script.optimizer, batch)
            ckpt.step()
            interrupt()
        script.body(batch)
        if ckpt.steps == 3:
            ckpt.save(durable=False)

    with suppress(Crash, SystemExit), script.attached() as ckpt:
        if how == "inside a generator":
            for _ in (body(ckpt, batch) for batch in ckpt.batches(script.loader, 2)):
                pass
        for batch in ckpt.batches(script.loader, 2):
            body(ckpt, batch)
    assert_resumes_exactly(script, 3)


def test_a_deliberate_exit_keeps_the_step(daemon):
    script = Script(daemon)
    with suppress(SystemExit), script.attached() as ckpt:
        for batch in ckpt.batches(script.loader, 2):
            script.body(batch)
            if ckpt.steps == 5:
                sys.exit()
    assert_resumes_exactly(script, 5)


def test_a_loop_that_calls_next_ends_its_step_at_once(daemon):
    def train(job, crash_at=None):
        model, state = make_model(), {"step": 0}
        optimizer = torch.optim.Adam(model.parameters())
        with baft_torch.attach(model, optimizer, job=job, extra={"state": state}, settings=daemon.dirs.settings()) as c:
            start = c.resume()
            batches = c.batches(DataLoader(DATA, 2), 2)
            for step in range(start, STEPS):
                state["step"] += 1
                batch = next(batches)
                if step == crash_at:
                    raise Crash
                update(model, optimizer, batch)
                c.step()
        return start, state["step"]

    job = uuid4().hex
    with suppress(Crash):
        train(job, 5)
    assert train(job) == (5, STEPS)


def test_several_steps_on_one_batch_resume_together(daemon):
    def train(script, crash_at=None):
        with suppress(Crash), script.attached() as ckpt:
            for batch in ckpt.batches(script.loader, 2):
                if ckpt.steps == crash_at:
                    raise Crash
                script.body(batch)
                script.body(batch)
        return ckpt.steps, script.result()

    script = Script(daemon)
    train(script, 6)
    assert train(script.again()) == train(Script(daemon))


@pytest.mark.parametrize("call", ["save", "fence"])
def test_a_scheduler_behind_a_call_that_ends_the_step_stops_a_new_job(daemon, call):
    script = Script(daemon)

    def train(ckpt):
        for batch in ckpt.batches(script.loader, 2):
            update(script.model, script.optimizer, batch)
            ckpt.step()
            ckpt.save(durable=False) if call == "save" else ckpt.fence()
            script.scheduler.step()

    with pytest.raises(NotResumable, match=rf"Move that code before ckpt.{call}\(\)"), script.attached() as ckpt:
        train(ckpt)


def scheduler_after(script, ckpt, _state):
    for _ in range(script.start, STEPS):
        update(script.model, script.optimizer, DATA)
        ckpt.step()
        script.scheduler.step()


def counter_after(script, ckpt, state):
    def finish_step():
        ckpt.step()

    while state["step"] < STEPS:
        update(script.model, script.optimizer, DATA)
        finish_step()
        state["step"] += 1


def all_before(script, ckpt, state):
    while state["step"] < STEPS:
        state["step"] += 1
        update(script.model, script.optimizer, DATA)
        if state["step"]:
            script.scheduler.step()
            ckpt.step()
        else:
            state["step"] += 1
        state["seconds"] += 0.1
        state.update(rate=script.scheduler.get_last_lr())
    script.scheduler.step()


def count_steps(daemon, job, loop):
    script, state = Script(daemon, job), {"step": 0, "seconds": 0.0}
    extra = {"scheduler": script.scheduler, "state": state}
    with baft_torch.attach(script.model, script.optimizer, job=job, extra=extra, settings=daemon.dirs.settings()) as c:
        script.start = c.resume()
        loop(script, c, state)
    return script.start, state["step"]


@pytest.mark.parametrize(("loop", "name"), [(scheduler_after, "script.scheduler"), (counter_after, r"state\['step'\]")])
def test_a_change_after_the_step_of_a_plain_loop_stops_a_new_job(daemon, loop, name):
    job = uuid4().hex
    with pytest.raises(NotResumable, match=rf"`{name}` advances after ckpt.step"):
        count_steps(daemon, job, loop)
    assert count_steps(daemon, job, all_before) == (0, STEPS)


def test_a_body_that_offloads_after_its_step_is_still_saved(daemon):
    script = Script(daemon)
    weight, offloaded = script.model[0].weight, None
    with suppress(Crash), script.attached() as ckpt:
        for batch in ckpt.batches(script.loader, 2):
            if offloaded is not None:
                weight.untyped_storage().resize_(offloaded.nbytes)
                weight.data.copy_(offloaded)
            update(script.model, script.optimizer, batch)
            script.late_work()
            ckpt.step()
            if ckpt.steps == 5:
                raise Crash
            offloaded = weight.detach().clone()
            weight.untyped_storage().resize_(0)
    assert_resumes_exactly(script, 5)
