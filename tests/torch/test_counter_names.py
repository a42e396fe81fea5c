"""An extended job trains every batch once, whatever its counters in `extra` are called, with both checkpointers."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from typing import Any
from uuid import uuid4

import numpy as np
import pytest
import torch

import baft_torch
from baft_client import attach_arrays
from scripts.harness.daemon import Daemon, RunDirs


@pytest.fixture(scope="module")
def dirs() -> Iterator[RunDirs]:
    with closing(RunDirs()) as dirs, Daemon(dirs, interval="5 steps", durable_dir=str(dirs.durable)):
        yield dirs


@pytest.fixture(params=["torch", "arrays"])
def resume(dirs: RunDirs, request: pytest.FixtureRequest) -> Any:
    options = {"job": uuid4().hex, "settings": dirs.settings()}

    def resume(counters: dict[str, int]) -> tuple[Any, int, Any]:
        if request.param == "arrays":
            ckpt = attach_arrays(arrays={"w": np.zeros(3)}, extra=counters.copy, load_extra=counters.update, **options)
            return ckpt, ckpt.resume(), ckpt.fence
        model = torch.nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters())
        ckpt = baft_torch.attach(model, optimizer, extra={"counters": counters}, **options)
        return ckpt, ckpt.resume(), optimizer.step

    return resume


@pytest.mark.sample(2)
@pytest.mark.parametrize(("outer", "inner"), [("pass", "batch_in_epoch"), ("epoch", "batch")])
def test_a_fetched_batch_is_not_skipped(resume: Any, outer: str, inner: str, caplog: Any) -> None:
    trained = []
    for limit in (2, 3, 4, 6, 8, 9):  # single steps, the ends of epochs, and a step after a snapshot
        ckpt, step, update = resume(counters := {outer: 0, inner: 0})
        with ckpt:
            while True:
                counters[outer] += counters[inner] == 4
                counters[inner] = counters[inner] % 4 + 1
                if (step := step + 1) > limit:
                    break
                trained.append(4 * counters[outer] + counters[inner])
                update()
                ckpt.step()
    assert trained == list(range(1, 10))
    assert "epoch_counter_inferred" not in caplog.text


@pytest.mark.parametrize(("length", "saves"), [(1, False), (3, False), (3, True)])
def test_a_finished_epoch_is_not_repeated(resume: Any, length: int, saves: bool, caplog: Any) -> None:
    trained = []
    for epochs in (2, 3, 4):
        ckpt, _, update = resume(counters := {"epoch": 0, "steps": 0, "in_epoch": 0})
        with ckpt:
            for epoch in range(counters["epoch"], epochs):
                for index in range(length):
                    update()
                    counters.update(steps=counters["steps"] + 1, in_epoch=index + 1)
                    ckpt.step()
                trained.append(epoch)
                counters.update(epoch=epoch + 1, in_epoch=0)
            if saves:
                ckpt.save(durable=False)
    assert trained == [0, 1, 2, 3]
    assert (".epoch rose by 1" in caplog.text) != saves
