"""An item of `extra` comes back with its type and value, or a new job is stopped."""

from __future__ import annotations

import enum
import time
from collections import defaultdict
from uuid import uuid4

import pytest
import torch
from torch import nn

from baftd.errors import NotResumable
from tests.support.advice import Counter
from tests.support.torch_jobs import attach, make_model, shared_daemon, update

Phase = enum.Enum("Phase", "WARMUP DECAY")
Level = enum.IntEnum("Level", "LOW HIGH")


@pytest.fixture(scope="module")
def daemon():
    with shared_daemon() as running:
        yield running


def train(daemon, job, value, work, stop=5):
    """Return the step at which the launch began."""
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    with attach(daemon, job, model, optimizer, extra={"value": value}) as ckpt:
        for step in range(start := ckpt.resume(), stop):
            update(model, optimizer)
            work(step)
            ckpt.step()
            ckpt._session.settle(10.0)
        ckpt.save(durable=False)
    return start


def test_items_keep_the_types_that_the_script_gives_them(daemon, caplog):
    def launch(stop):
        gain = nn.Parameter(torch.ones(()))
        values = {"phases": [Phase.WARMUP], "seen": defaultdict(lambda: defaultdict(lambda: 10)), "gain": gain}

        def work(step):
            values["seen"]["steps"][step] += 1
            gain.data *= 2
            if step == 1:
                values["phases"][0] = Phase.DECAY

        train(daemon, job, values, work, stop)
        assert values["gain"] is gain
        return values

    job = uuid4().hex
    launch(3)
    assert launch(5) == {"phases": [Phase.DECAY], "seen": {"steps": dict.fromkeys(range(5), 11)}, "gain": 32}
    assert "extra_not_restorable" not in caplog.text


@pytest.mark.parametrize("create", [torch.Generator, lambda: Phase.DECAY, lambda: defaultdict(lambda: 1)])
def test_an_item_that_would_lose_its_type_stops_a_new_job(daemon, create):
    def work(step):
        if step >= 4:
            values.setdefault("late", create())

    job = uuid4().hex
    for _ in range(2):
        values = {}
        with pytest.raises(NotResumable, match="BAFTD_ACCEPT=extra_not_restorable:late"):
            train(daemon, job, values, work, stop=8)
        assert "late" in values


def test_an_item_that_equals_its_restored_value_stops_no_job(daemon):
    values = {}
    assert train(daemon, uuid4().hex, values, lambda _: values.update(level=Level.HIGH)) == 0


class Forgetful(Counter):
    def load_state_dict(self, state):
        pass


class Deferring(Counter):
    """Applies a loaded state when it is next used, as many loaders do."""

    pending = None

    def load_state_dict(self, state):
        self.pending = state

    def advance(self):
        if self.pending:
            self.count, self.pending = self.pending["count"], None
        return super().advance()


class Stamped(Counter):
    def advance(self):
        self.latest = super().advance()

    def state_dict(self):
        return {**super().state_dict(), "saved_at": time.perf_counter_ns()}


def test_a_load_that_restores_nothing_stops_a_new_job(daemon):
    job = uuid4().hex
    for _ in range(2):
        counter = Forgetful()
        with pytest.raises(NotResumable, match=r"Forgetful.load_state_dict\(\) does not restore"):
            train(daemon, job, counter, lambda _, counter=counter: counter.advance(), stop=20)
    counter = Counter()
    train(daemon, job, counter, lambda _: counter.advance(), stop=20)
    assert counter.count == 20


@pytest.mark.parametrize("kind", [Deferring, Stamped])
def test_a_correct_load_stops_no_job(daemon, kind):
    job = uuid4().hex
    for stop in (4, 8):
        counter = kind()
        train(daemon, job, counter, lambda _, counter=counter: counter.advance(), stop)
    assert counter.count == 8
