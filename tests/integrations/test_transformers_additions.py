"""Which state the Trainer integration finds in overridden checkpoint methods, and which it reports."""

from __future__ import annotations

import functools
import json
import logging
import pickle
import random
from collections import defaultdict, deque
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

pytestmark = pytest.mark.slow

logger = logging.getLogger(__name__)


class Opaque:
    def save(self, path: str) -> None:
        pass

    def load(self, path: str) -> None:
        pass


def write_counter(trainer: Any, path: str) -> None:
    Path(path).write_text(str(trainer.counter))


@pytest.fixture
def search(tmp_path: Path) -> Any:
    """Return a function that builds a trainer with the given methods and attributes, and searches it."""
    from transformers import Trainer, TrainingArguments

    from baft_torch.integrations.transformers._additions import Additions

    def run(*methods: Any, extra: Any = None, **attributes: Any) -> tuple[Any, Any, list[str]]:
        kind = type("Custom", (Trainer,), {method.__name__: method for method in methods})
        trainer = kind(torch.nn.Linear(1, 1), TrainingArguments(str(tmp_path), use_cpu=True, report_to=[]))
        vars(trainer).update(attributes)
        reported: list[str] = []
        return trainer, Additions(trainer, extra or {}, lambda value, name, reason: reported.append(name)), reported

    return run


def test_restores_each_kind_of_value(search: Any) -> None:
    def _save_rng_state(self: Any, path: str) -> None:
        logger.info("saving to %s", self.args.output_dir)
        generators = [self.python.getstate(), self.numpy.bit_generator.state, self.torch.get_state()]
        torch.save([*generators, self.recent, self.counts, self.total, self.second.state_dict(), self.limit], path)
        write_counter(self, path)

    def attributes(limit: int) -> dict[str, Any]:
        return {
            "python": random.Random(0), "numpy": np.random.default_rng(0), "torch": torch.Generator(),
            "recent": deque(maxlen=2), "counts": defaultdict(int), "total": torch.zeros(()), "counter": 0,
            "second": torch.optim.SGD([torch.zeros(1)], lr=1.0), "limit": limit,
        }  # fmt: skip

    def advance(trainer: Any) -> Any:
        trainer.recent.append(trainer.python.random() + trainer.numpy.random())
        trainer.total += torch.rand((), generator=trainer.torch)
        trainer.counts[len(trainer.counts)] += 1
        trainer.counter += 1
        trainer.second.param_groups[0]["lr"] /= 2
        rate = trainer.second.param_groups[0]["lr"]
        return list(trainer.recent), trainer.total.item(), dict(trainer.counts), trainer.counter, rate

    trainer, additions, reported = search(_save_rng_state, **attributes(limit=1))
    advance(trainer)
    saved, expected = additions.state(), advance(trainer)
    resumed, additions, _ = search(_save_rng_state, **attributes(limit=2))
    assert (additions.load(saved), reported) == ([], [])
    assert advance(resumed) == expected
    assert resumed.limit == 2  # it never changed, so it is an option of the script


def test_names_what_an_older_checkpoint_lacks(search: Any) -> None:
    def _load_scaler(self: Any, path: str) -> None:
        self.model.temperature = json.loads(Path(path).read_text())
        self.coefficient = 1.0

    _, additions, _ = search(_load_scaler, coefficient=0.0)
    assert additions.load({}) == ["trainer.coefficient"]


def test_reports_an_object_that_saves_itself_unless_extra_covers_it(search: Any) -> None:
    def _save_checkpoint(self: Any, model: Any, trial: Any) -> None:
        self.curriculum.save(self.args.output_dir)

    assert search(_save_checkpoint, curriculum=Opaque())[2] == ["trainer.curriculum"]
    adapter: Any = Opaque()
    adapter.curriculum = Opaque()
    assert search(_save_checkpoint, curriculum=adapter.curriculum, extra={"curriculum": adapter})[2] == []


def test_reports_a_pickled_object(search: Any) -> None:
    def _save(self: Any, file: Any) -> None:
        pickle.dump((self.counter, self.buffer), file)

    assert search(_save, counter=0, buffer=Opaque())[2] == ["trainer.buffer"]


def test_reports_files_of_unknown_content(search: Any) -> None:
    def _load_from_checkpoint(self: Any, path: str) -> None:
        vars(self).update(json.loads(Path(path).read_text()))

    assert search(_load_from_checkpoint)[2] == ["Custom._load_from_checkpoint()"]


def test_reports_and_drops_a_value_that_stops_being_data(search: Any) -> None:
    def _save(self: Any, path: str) -> None:
        torch.save(self.items, path)

    trainer, additions, reported = search(_save, items=[])
    trainer.items.append(Opaque())
    assert (additions.state(), additions.state(), reported) == ({}, {}, ["trainer.items"])


def test_searches_a_wrapper_and_the_method_that_it_wraps(search: Any) -> None:
    def _load_scaler(self: Any, path: str) -> None:
        self.inner = 1

    @functools.wraps(_load_scaler)
    def wrapper(self: Any, path: str) -> None:
        self.outer = 1

    assert set(search(wrapper, inner=0, outer=0)[1].state()) == {"trainer.inner", "trainer.outer"}


def test_reports_a_large_collection_instead_of_comparing_it(search: Any) -> None:
    def _save(self: Any, path: str) -> None:
        torch.save(self.rows, path)

    assert search(_save, rows=list(range(20_000)))[2] == ["trainer.rows"]


def test_ignores_overrides_that_only_write_the_model(search: Any) -> None:
    def _save(self: Any, path: str) -> None:
        with self.lock:
            self.client.upload(path)
        torch.save(self.model.state_dict(), path)
        torch.save(self.args, path)

    def _load_from_checkpoint(self: Any, path: str) -> None:
        logger.info("loading")
        self.model.load_state_dict(torch.load(path))

    _, additions, reported = search(_save, _load_from_checkpoint, client=Opaque(), lock=logging.Handler().lock)
    assert (additions.state(), reported) == ({}, [])
