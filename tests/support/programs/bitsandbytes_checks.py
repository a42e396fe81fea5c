"""Checks of the adapter with the layers and optimizers of bitsandbytes. `qlora_job` runs them."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from itertools import count
from typing import Any
from unittest import mock

import bitsandbytes as bnb
import pytest
import torch
from torch import nn

import baft_torch
from baft_torch._state.model_entries import ModelEntries
from baftd.checkpoint.serialization.state_tree import encode
from baftd.errors import ModelMismatch
from scripts.harness.device.torch_backend import install
from tests.support.framework_jobs import digest

KINDS = ("nf4", "nf4-double", "fp4", "fp4-double", "int8")
_jobs = (f"layers-{number}" for number in count())


class Adapted(nn.Module):
    """A quantized layer with a low-rank adapter. `seed` selects the base weights."""

    def __init__(self, kind: str, seed: int = 0, width: int = 64, rank: int = 4, device: str = "cpu") -> None:
        super().__init__()
        torch.manual_seed(seed)
        if kind == "float":
            self.base = nn.Linear(width, width)
        elif kind.startswith("embedding"):
            self.base = bnb.nn.Embedding4bit(2, width, quant_type=kind[-3:])
        elif kind == "int8":
            self.base = bnb.nn.Linear8bitLt(width, width, has_fp16_weights=False, threshold=6.0)
        else:
            options = {"quant_type": kind[:3], "compress_statistics": kind.endswith("double")}
            self.base = bnb.nn.Linear4bit(width, width, compute_dtype=torch.bfloat16, **options)
        self.base.requires_grad_(False).to("cpu")
        self.adapter = nn.Sequential(nn.Linear(width, rank, bias=False), nn.Linear(rank, width, bias=False))
        self.to(device)
        self.inputs = torch.linspace(-1, 1, 2 * width).view(2, width).to(device)

    def forward(self) -> torch.Tensor:
        inputs = torch.arange(2) if isinstance(self.base, nn.Embedding) else self.inputs
        return (self.base(inputs) + self.adapter(self.inputs)).square().mean()


class Job:
    def __init__(self, model: Adapted, optimizer: Any = bnb.optim.AdamW8bit) -> None:
        self.model, self.optimizer = model, optimizer(model.adapter.parameters(), lr=0.01)

    @contextmanager
    def attached(self, name: str, **options: Any) -> Iterator[Any]:
        with closing(baft_torch.attach(self.model, self.optimizer, job=name, strict=True, **options)) as ckpt:
            yield ckpt

    def train(self, steps: int, ckpt: Any = None) -> tuple[float, str]:
        for _ in range(steps):
            loss = self.model()
            loss.backward()
            self.optimizer.step()
            self.optimizer.zero_grad()
            if ckpt is not None:
                ckpt.step()
                ckpt.save(durable=False)
        return loss.item(), digest(dict(self.model.named_parameters()))


def _save(kind: str, *, as_auxiliary_state: bool = False) -> tuple[str, object]:
    """Save two steps, and return the job's name and the result of two more."""
    job, name = Job(Adapted(kind)), next(_jobs)
    with ExitStack() as stack:
        if as_auxiliary_state:  # as release 0.2.0 did
            stack.enter_context(mock.patch("baft_torch._state.model_entries.find_attribute_tensors", return_value=()))
            stack.enter_context(mock.patch.object(ModelEntries, "_checksum_unsaved", return_value=None))
        ckpt = stack.enter_context(job.attached(name))
        ckpt.resume()
        job.train(2, ckpt)
        assert bool(ckpt._state.models.attribute_names) == (kind in KINDS and not as_auxiliary_state)
    return name, job.train(2)


def _resume(name: str, model: Adapted, **options: Any) -> object:
    job = Job(model)
    with job.attached(name) as ckpt:
        assert ckpt.resume(**options) == 2
        return job.train(2)


def other_base_models() -> None:
    """Resume exactly onto other weights with the same quantization, and refuse every other quantization."""
    for kind in KINDS:
        name, expected = _save(kind)
        assert _resume(name, Adapted(kind)) == expected, kind
        assert _resume(name, Adapted(kind, seed=1)) == expected, kind
        with mock.patch("baft_torch._restore.resume.ResumeRunner._matches_layout", return_value=False):
            assert _resume(name, Adapted(kind, seed=1), reshard=True) == expected, kind
        for other in {*KINDS, "float"} - {kind}:
            with pytest.raises(ModelMismatch, match=r"base\.(weight|SCB)"):
                _resume(name, Adapted(other))
    name, expected = _save("embedding-nf4")  # has no state_dict()
    assert _resume(name, Adapted("embedding-nf4")) == expected
    for model in (Adapted("embedding-nf4", seed=1), Adapted("embedding-fp4")):
        with pytest.raises(ModelMismatch, match="have other scales"):
            _resume(name, model)


def tables_in_auxiliary_state() -> None:
    """Resume from checkpoints in the format of release 0.2.0."""
    for kind in KINDS:
        name, expected = _save(kind, as_auxiliary_state=True)
        assert _resume(name, Adapted(kind)) == expected, kind
        if kind.endswith("double"):  # the offset of the scales is only in an entry that bitsandbytes does not load
            with pytest.raises(ModelMismatch, match=r"bitsandbytes__.* cannot be restored"):
                _resume(name, Adapted(kind, seed=1))
        else:
            assert _resume(name, Adapted(kind, seed=1)) == expected, kind


def steady_state(kinds: list[str], device: str = "cpu", skips: bool = True) -> None:
    """Move little more than the trainable state per snapshot, without a call of `state_dict()`."""
    if device != "cpu":
        install(device)
        torch.compiler.set_stance("force_eager")  # bitsandbytes compiles its fallback kernels
        if skips:
            os.environ["BAFTD_DEVICE_SKIP_FROZEN"] = "true"
    for kind in kinds:
        model = Adapted(kind, width=1024, rank=16, device=device)
        job, name = Job(model, bnb.optim.AdamW8bit if device == "cpu" else torch.optim.AdamW), next(_jobs)
        with job.attached(name, audit=0) as ckpt:
            ckpt.resume()
            job.train(8, ckpt)
            before = ckpt.counters.bytes_copied
            with mock.patch.object(type(model.base), "_save_to_state_dict", side_effect=AssertionError):
                job.train(4, ckpt)
                auxiliary = len(encode(ckpt._aux_state(None)["custom"]))
            moved = (ckpt.counters.bytes_copied - before) / 4 + auxiliary
        states = [value for each in job.optimizer.state.values() for value in each.values() if torch.is_tensor(value)]
        trainable = sum(each.nbytes for each in (*model.adapter.parameters(), *states))
        assert auxiliary < 512, (kind, auxiliary)
        if skips:
            assert 0.9 * trainable <= moved <= 1.2 * trainable, (kind, moved, trainable)
        else:
            assert moved > trainable + model.base.weight.nbytes, (kind, moved, trainable)
        resumed = Job(Adapted(kind, seed=1, width=1024, rank=16, device=device), type(job.optimizer))
        with resumed.attached(name) as ckpt:
            assert ckpt.resume() == 12
            assert resumed.train(1, ckpt) == job.train(1), kind
            assert {item.entry.kind for item in ckpt._state.items} == {"stable"}
