"""Tensors that training resizes or offloads resume exactly, or the job is told that they will not."""

from __future__ import annotations

from uuid import uuid4

import pytest
import torch
from torch import nn
from torch.ao import quantization

from baftd.errors import Degraded, ModelMismatch
from tests.support.torch_jobs import attach, make_model, shared_daemon, update, weights


@pytest.fixture(scope="module")
def daemon():
    with shared_daemon() as running:
        yield running


def train(ckpt, model, optimizer, steps):
    for _ in range(steps):
        update(model, optimizer)
        ckpt.step()
    ckpt.save(durable=False)


def with_observers(seed):
    model = make_model(seed)
    model.qconfig = quantization.get_default_qat_qconfig("x86")
    quantization.prepare_qat(model, inplace=True)
    return model, torch.optim.Adam(model.parameters())


@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore:Please use quant_min")
@pytest.mark.parametrize("reshard", [False, True])
def test_observers_that_grow_their_buffers_resume_exactly(daemon, reshard, caplog):
    job, (reference, optimizer) = uuid4().hex, with_observers(0)
    for _ in range(4):
        update(reference, optimizer)
    for run in range(2):
        model, optimizer = with_observers(run)
        with attach(daemon, job, model, optimizer, strict=True) as ckpt:
            assert ckpt.resume(reshard=reshard) == 2 * run
            train(ckpt, model, optimizer, 2)
    assert weights(model) == weights(reference)
    assert "structure_changed" not in caplog.text


def test_a_module_that_refuses_another_buffer_shape_is_a_mismatch(daemon):
    job, model = uuid4().hex, nn.BatchNorm1d(3, affine=False)
    with attach(daemon, job, model, []) as ckpt:
        ckpt.resume()
        ckpt.step()
        ckpt.save(durable=False)
    mismatch = pytest.raises(ModelMismatch, match=r"running_mean was saved with shape \[3\]")
    with attach(daemon, job, nn.BatchNorm1d(4, affine=False), []) as ckpt, mismatch:
        ckpt.resume()


def offloadable(model, optimizer, keys):
    if keys is None:
        return list(model.parameters())
    return [state[key] for state in optimizer.state.values() for key in keys]


@pytest.mark.parametrize(
    ("keys", "steps"), [(None, 0), (None, 1), (("exp_avg", "exp_avg_sq"), 0), (("exp_avg",), 1)], ids=str
)
def test_empty_placeholders_never_replace_a_checkpoint(daemon, keys, steps):
    job, model = uuid4().hex, make_model(0)
    optimizer = torch.optim.Adam(model.parameters())
    with attach(daemon, job, model, optimizer) as ckpt:
        ckpt.resume()
        for _ in range(steps):
            train(ckpt, model, optimizer, 1)
        update(model, optimizer)
        held = [(each, each.data) for each in offloadable(model, optimizer, keys)]
        for tensor, _ in held:
            tensor.data = torch.empty(0)
        ckpt.step()
        with pytest.raises(Degraded, match="is offloaded: an empty tensor"):
            ckpt.save(durable=False)
        for tensor, data in held:
            tensor.data = data
        train(ckpt, model, optimizer, 1)
    other = make_model(1)
    with attach(daemon, job, other, torch.optim.Adam(other.parameters())) as ckpt:
        assert ckpt.resume() == steps + 2
    assert weights(other) == weights(model)


def test_an_offloader_may_assign_data_after_a_fence(daemon):
    job, model = uuid4().hex, make_model(0)
    optimizer = torch.optim.Adam(model.parameters())
    with attach(daemon, job, model, optimizer, strict=True) as ckpt:
        ckpt.resume()
        for _ in range(3):
            update(model, optimizer)
            ckpt.step()
            ckpt.fence()
            for param in model.parameters():
                param.data = param.data.clone()
        train(ckpt, model, optimizer, 1)
    other = make_model(1)
    with attach(daemon, job, other, torch.optim.Adam(other.parameters())) as ckpt:
        assert ckpt.resume() == 4
    assert weights(other) == weights(model)
