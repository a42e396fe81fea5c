"""What counts as a process's progress, and when the process looks for it by itself."""

import threading
from types import SimpleNamespace

import pytest

from baft_client.process import _work_between_steps
from baft_client.process._work_between_steps import ProgressWatch, note_progress
from baftd.supervision.rank_state import Probe


def progress(watch):
    return watch.complete(Probe()).progress


def forward(watch, samples):
    return [progress(watch) for _ in range(samples)]


def test_each_model_call_counts_once_even_if_no_sample_falls_between_two():
    watch = ProgressWatch(threading.get_ident)
    first = progress(watch)
    seen = [[count - first for count in forward(watch, 3)] for _ in range(2)]
    assert seen == [[1, 1, 1], [2, 2, 2]]


def test_other_code_is_no_progress():
    watch = ProgressWatch(threading.get_ident)
    assert progress(watch) == progress(watch)


class Trainer:
    """A watch in virtual time, with the number of times that it has inspected the stack."""

    def __init__(self, monkeypatch):
        self.now = self.inspections = 0
        monkeypatch.setattr(_work_between_steps, "time", SimpleNamespace(monotonic=lambda: self.now))
        self.watch = ProgressWatch(self._training_thread)

    def _training_thread(self):
        self.inspections += 1
        return threading.get_ident()

    def run(self, seconds, *, is_waiting=False):
        for _ in range(int(2 * seconds)):
            self.now += 0.5
            self.watch.poll(is_waiting=is_waiting)

    def train(self, *durations):
        for seconds in durations:
            self.run(seconds)
            self.watch.on_step()


@pytest.mark.parametrize("seconds", [0.5, 3, 300])
def test_healthy_steps_are_not_inspected(monkeypatch, seconds):
    trainer = Trainer(monkeypatch)
    trainer.train(*[seconds] * 4)
    trainer.inspections = 0
    trainer.train(*[seconds] * 20)
    trainer.run(1000, is_waiting=True)
    assert (trainer.inspections, trainer.watch.work) == (0, None)


@pytest.mark.parametrize("durations", [[], [900], [900, 3], [3, 3, 3, 3, 900]], ids=str)
def test_a_late_step_is_inspected_soon_even_after_a_long_one(monkeypatch, durations):
    trainer = Trainer(monkeypatch)
    trainer.train(*durations)
    trainer.run(6)
    baseline = trainer.watch.work.progress
    note_progress()
    assert trainer.watch.work.progress == baseline + 1
    trainer.watch.on_step()
    assert trainer.watch.work is None


def test_the_steps_of_another_session_are_progress():
    watch = ProgressWatch(threading.get_ident)
    baseline = progress(watch)
    ProgressWatch(threading.get_ident).on_step()
    assert watch.work.progress > baseline
