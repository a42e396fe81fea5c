"""Helper objects and durations are saved without pickle, in an optimizer's state and in `extra`."""

from datetime import timedelta

import pytest
import torch
from torch.serialization import safe_globals

import baft_torch
from baftd.errors import ModelMismatch, StateTreeError
from tests.support.torch_jobs import make_model, update, weights


class Projector:
    def __init__(self, gradient):
        self.direction = torch.nn.functional.normalize(gradient, dim=-1)


class Projected(torch.optim.Optimizer):
    def __init__(self, parameters):
        super().__init__(parameters, {})

    @torch.no_grad()
    def step(self):
        for weight in self.param_groups[0]["params"]:
            direction = self.state[weight].setdefault("projector", Projector(weight.grad)).direction
            weight -= 0.01 * direction * (direction * weight.grad).sum()


def train(daemon, job, steps):
    model, clock = make_model(), {"elapsed": timedelta()}
    optimizer = Projected(model.parameters())
    with baft_torch.attach(model, optimizer, job=job, extra={"clock": clock}, settings=daemon.dirs.settings()) as ckpt:
        for _ in range(ckpt.resume(), steps):
            update(model, optimizer)
            clock["elapsed"] += timedelta(hours=13, microseconds=1)
            ckpt.step()
    return weights(model), clock


def test_an_allowed_class_resumes_exactly_and_only_while_it_is_allowed(daemon):
    with safe_globals([Projector]):
        train(daemon, "job", 3)
        assert train(daemon, "job", 6) == train(daemon, "whole", 6)
    with pytest.raises(ModelMismatch, match=r"Projector.*add_safe_globals"):
        train(daemon, "job", 9)


def test_any_other_class_is_refused_at_the_first_step(daemon):
    with pytest.raises(StateTreeError, match=r"projector.*add_safe_globals\(\[Projector\]\)"):
        train(daemon, "job", 1)
