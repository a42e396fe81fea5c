"""Under `batches()`, the search runs after the function that called `step()` has returned. It must find the same."""

import weakref
from uuid import uuid4

import pytest
import torch
from torch.utils.data import DataLoader

from baftd.errors import NotResumable
from tests.support.torch_jobs import attach, make_model, shared_daemon, update

STEPS = 5


@pytest.fixture(scope="module")
def daemon():
    with shared_daemon() as daemon:
        yield daemon


class Trainer:
    def __init__(self):
        self.model = make_model()
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.1)

    def state_dict(self):
        return self.model.state_dict()

    def load_state_dict(self, state):
        self.model.load_state_dict(state)

    def train_step(self, ckpt):
        update(self.model, self.optimizer)
        self.last_loss = 1 / (1 + ckpt.steps)
        outputs = torch.ones(1)
        ckpt.step()
        return weakref.ref(outputs)


class NoisyTrainer(Trainer):
    def __init__(self):
        super().__init__()
        self.noise = torch.Generator()

    def train_step(self, ckpt):
        torch.rand(1, generator=self.noise)
        return super().train_step(ckpt)


class Callback:
    def __init__(self, trainer):
        self.trainer, self.patience = trainer, 3

    def state_dict(self):
        return {"patience": self.patience}

    def load_state_dict(self, state):
        self.patience = state["patience"]


def fit(daemon, trainer, **extra):
    with attach(daemon, uuid4().hex, trainer.model, trainer.optimizer, extra=extra) as ckpt:
        ckpt.resume()
        for _ in ckpt.batches(DataLoader(range(STEPS)), 1):
            assert trainer.train_step(ckpt)() is None, "the step's outputs are kept alive"
        return ckpt.steps


def test_the_trainer_is_no_unsaved_object(daemon, caplog):
    assert fit(daemon, Trainer()) == STEPS
    assert "unsaved_state" not in caplog.text


def test_a_reference_back_to_the_trainer_does_not_save_what_it_holds(daemon):
    trainer = NoisyTrainer()
    with pytest.raises(NotResumable, match=r"`trainer\.noise`"):
        fit(daemon, trainer, callback=Callback(trainer))


ENGINE = """
import torch
noise = torch.Generator()

class Engine(Trainer):
    def train_step(self, ckpt):
        torch.rand(1, generator=noise)
        return super().train_step(ckpt)
"""


def make_engine():
    module = {"__name__": "engine", "Trainer": Trainer}
    exec(ENGINE, module)
    return module["Engine"]()


def test_the_globals_of_the_modules_that_call_step_are_searched(daemon):
    with pytest.raises(NotResumable, match="`noise` in engine"):
        fit(daemon, make_engine())
