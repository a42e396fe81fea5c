"""Attach the callbacks of docs/other-trainers.md to a small trainer, and compare killed runs with one without baftd."""

import itertools
from uuid import uuid4

import pytest
import torch
from torch.utils.data import DataLoader, Dataset

import baft_torch
from baftd.errors import NotResumable
from tests.docs.test_snippets import snippet
from tests.support.torch_jobs import make_model, update, weights

BATCHES, EPOCHS = 5, 3


class Killed(Exception):
    pass


class Samples(Dataset):
    def __init__(self, noise=0.0):
        self.noise = noise

    def __len__(self):
        return 2 * BATCHES

    def __getitem__(self, index):
        sample = torch.full((3,), index / 10)
        return sample + self.noise * torch.randn(3) if self.noise else sample


class Trainer:
    """Knows nothing of baftd. After a resume, it reads its loader from the start, and `skips` the trained batches."""

    def __init__(self, loader, *, skips):
        self.model = make_model()
        self.optimizer = torch.optim.AdamW(self.model.parameters(), 0.01)
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.5)
        self.loader, self.batches_per_epoch, self.skips = loader, len(loader), skips
        self.epoch = self.batch_in_epoch = 0
        self.scores = []
        self.callbacks = []

    def state_dict(self):
        parts = {name: getattr(self, name).state_dict() for name in ("model", "optimizer", "scheduler")}
        return {**parts, "position": [self.epoch, self.batch_in_epoch], "scores": self.scores}

    def load_state_dict(self, state):
        self.scheduler.load_state_dict(state["scheduler"])
        self.epoch, self.batch_in_epoch = state["position"]
        self.scores = state["scores"]

    def fit(self):
        self.notify("on_fit_start")
        self.model(torch.randn(3))  # a sanity check, which draws random numbers
        while self.epoch < EPOCHS:
            self.notify("on_epoch_start")
            if not self.batch_in_epoch:
                self.scores.append(torch.rand(1).item())
            self.notify("on_loader_start")
            for batch in itertools.islice(self.loader, self.batch_in_epoch if self.skips else 0, None):
                self.notify("on_batch_start")
                update(self.model, self.optimizer, batch)
                self.batch_in_epoch += 1
                self.notify("on_batch_end")
            with torch.no_grad():
                self.scores.append([self.model(batch).sum().item() for batch in DataLoader(Samples(), 5)])
            self.scheduler.step()
            self.epoch, self.batch_in_epoch = self.epoch + 1, 0
            self.notify("on_epoch_end")
        self.notify("on_fit_end")
        return weights(self.model), self.scores

    def notify(self, event):
        for callback in self.callbacks:
            getattr(callback, event, lambda: None)()


class Kill:
    """Saves the step, and fails right after it."""

    def __init__(self, baft, step):
        self.baft, self.step = baft, step

    def on_batch_end(self):
        if self.baft.ckpt.steps == self.step:
            self.baft.ckpt.save(durable=False)
            self.baft.ckpt.close()
            raise Killed

    on_epoch_end = on_batch_end


@pytest.fixture
def recipe(daemon, monkeypatch):
    for name, value in daemon.environ().items():
        if name.startswith("BAFTD_"):
            monkeypatch.setenv(name, value)
    classes = {"__name__": __name__, "itertools": itertools, "torch": torch, "baft_torch": baft_torch}
    for name in ("callback", "iterate", "own-position"):
        exec(snippet("docs/other-trainers.md", name), classes)
    return classes


@pytest.mark.parametrize(
    ("callback", "noise", "workers"),
    [("BaftWithData", 0.1, 0), ("BaftWithRng", 0, 0), pytest.param("BaftWithRng", 0.1, 1, marks=pytest.mark.slow)],
)
def test_the_recipe_is_exact_through_kills(recipe, caplog, callback, noise, workers):
    def make_trainer():
        loader = DataLoader(Samples(noise), 2, shuffle=True, num_workers=workers)
        return Trainer(loader, skips=callback == "BaftWithRng")

    expected = make_trainer().fit()
    for step in (3, BATCHES, BATCHES + 2, 2 * BATCHES - 1, 2 * BATCHES + 1):
        trainer = make_trainer()
        trainer.callbacks = [baft := recipe[callback](trainer), Kill(baft, step)]
        with pytest.raises(Killed):
            trainer.fit()
    for _ in range(2):  # the second launch finds a finished job
        trainer = make_trainer()
        trainer.callbacks = [recipe[callback](trainer)]
        assert trainer.fit() == expected
    assert [record.getMessage() for record in caplog.records if record.levelname == "WARNING"] == []


def test_a_callback_that_does_not_save_the_trainer_is_stopped(recipe):
    class Forgetful(recipe["Baft"]):
        def state_dict(self):
            return {"epoch": self.trainer.epoch}

    trainer = Trainer(DataLoader(Samples(), 2), skips=True)
    trainer.callbacks = [baft := Forgetful(trainer)]
    with pytest.raises(NotResumable, match="feeds training"):
        trainer.fit()
    baft.ckpt.close()


class OptimizerWrapper:
    """Stands between a scheduler and its optimizer, as in MMEngine."""

    def __init__(self, optimizer):
        self.inner = optimizer
        self.step = optimizer.step

    @property
    def param_groups(self):
        return self.inner.param_groups


@pytest.mark.parametrize("wraps_optimizer", [False, True])
def test_a_callback_may_save_the_parts_of_a_trainer_without_state_dict(recipe, wraps_optimizer):
    class Runner(Trainer):
        state_dict = load_state_dict = None

        def __init__(self, *args, **kwargs):
            super().__init__(*args, **kwargs)
            if wraps_optimizer:
                self.scheduler.optimizer = OptimizerWrapper(self.optimizer)

    class Parts(recipe["BaftWithData"]):
        def state_dict(self):
            return {"scheduler": self.trainer.scheduler.state_dict(), "epoch": self.trainer.epoch}

        def load_state_dict(self, state):
            self.trainer.scheduler.load_state_dict(state["scheduler"])
            self.trainer.epoch = state["epoch"]

        def on_fit_start(self):
            self.ckpt = baft_torch.attach(self.trainer.model, self.trainer.optimizer, job=job, extra={"trainer": self})
            self.ckpt.resume()
            self.trainer.loader = recipe["Batches"](self.trainer, self.ckpt)

    job = uuid4().hex
    trainer = Runner(DataLoader(Samples(), 2), skips=False)
    trainer.callbacks = [baft := Parts(trainer), Kill(baft, 2 * BATCHES)]
    with pytest.raises(Killed):
        trainer.fit()

    edited = Runner(DataLoader(Samples(), 2), skips=False)
    edited.scheduler.gamma = 0.1
    edited.callbacks = [Parts(edited)]
    edited.fit()
    assert edited.optimizer.param_groups[0]["lr"] == pytest.approx(0.01 * 0.1**EPOCHS)
