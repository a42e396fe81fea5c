"""Tensors that only `state_dict()` shows are saved like parameters or buffers, whichever library made them."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any
from uuid import uuid4

import pytest
import torch
from torch import nn

from baft_torch._state import model_entries
from baftd.checkpoint.serialization.state_tree import encode
from baftd.errors import FormatError, ModelMismatch
from scripts.harness.daemon import Daemon
from tests.support.torch_jobs import attach, make_model, shared_daemon, update, weights

SIZE = 3000


@pytest.fixture(scope="module")
def daemon() -> Iterator[Daemon]:
    with shared_daemon() as running:
        yield running


@pytest.fixture(autouse=True)
def small_threshold(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(model_entries, "LARGE_BUFFER", SIZE)


class Quantized(nn.Module):
    """Has scales on its weight, shows one of them as a number, and cannot load any of them."""

    def __init__(self, block: int = 4) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.randint(9, (3,), dtype=torch.int8), requires_grad=False)
        self.weight.scales = SimpleNamespace(table=torch.rand(SIZE), offset=torch.rand(()), block=block)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.last_input = x.detach()
        return x * self.weight * self.weight.scales.table.mean() + self.weight.scales.offset

    def _save_to_state_dict(self, destination: Any, prefix: str, keep_vars: bool) -> None:
        super()._save_to_state_dict(destination, prefix, keep_vars)
        scales = self.weight.scales
        destination[f"{prefix}weight.table"] = scales.table.clone()
        destination[f"{prefix}weight.format"] = torch.tensor([scales.block, scales.offset.item()])


class Calibrating(Quantized):
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.weight.scales.table.mul_(0.9)
        return super().forward(x)

    def _load_from_state_dict(self, state: Any, prefix: str, *args: Any) -> None:
        self.weight.scales.table.copy_(state[f"{prefix}weight.table"])


class Memory(nn.Module):
    """Creates a tensor in its first step, grows it in every step, and derives a value from it."""

    def __init__(self) -> None:
        super().__init__()
        self.rows: torch.Tensor | None = None
        self.mean = 0.0

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        result = x + self.mean
        self.rows = torch.cat([torch.rand(SIZE), *([] if self.rows is None else [self.rows])])
        self.mean = self.rows.mean().item()
        return result

    def _save_to_state_dict(self, destination: Any, prefix: str, keep_vars: bool) -> None:
        destination[f"{prefix}rows"] = self.rows

    def _load_from_state_dict(self, state: Any, prefix: str, *args: Any) -> None:
        self.rows = state[f"{prefix}rows"].clone()
        self.mean = self.rows.mean().item()


def build(layer: Callable[[], nn.Module], seed: int) -> tuple[Any, torch.optim.Optimizer]:
    body = make_model(seed)
    return nn.Sequential(layer(), body), torch.optim.Adam(body.parameters())


def train(ckpt: Any, model: nn.Module, optimizer: Any, steps: int) -> None:
    for _ in range(steps):
        update(model, optimizer)
        ckpt.step()
        ckpt.save(durable=False)


@pytest.mark.parametrize(
    ("layer", "kinds"),
    [
        (Quantized, {"model.0.weight.table": "stable", "model.0.weight.scales.offset": "stable"}),
        (Calibrating, {"model.0.weight.table": "volatile", "model.0.weight.scales.offset": "stable"}),
        (Memory, {"model.0.rows": "volatile"}),
    ],
)
def test_resumes_exactly_onto_other_values(daemon: Daemon, layer: Any, kinds: dict[str, str], caplog: Any) -> None:
    job, (reference, optimizer) = uuid4().hex, build(layer, 0)
    for _ in range(4):
        update(reference, optimizer)
    for run in range(2):
        model, optimizer = build(layer, run)
        with attach(daemon, job, model, optimizer, strict=True) as ckpt:
            assert ckpt.resume() == 2 * run
            train(ckpt, model, optimizer, 2)
            items = ckpt._state.by_name()
            assert {name: items[name].entry.kind for name in ckpt._state.models.attribute_names} == kinds
            assert len(encode(ckpt._aux_state(None)["custom"])) < 500
    assert weights(model) == weights(reference)
    assert "structure_changed" not in caplog.text


@pytest.mark.parametrize(
    "change",
    [
        lambda scales: setattr(scales, "table", torch.rand(SIZE)),
        lambda scales: scales.offset.add_(1),
        lambda scales: setattr(scales, "block", 8),
    ],
    ids=["replaced", "written", "option"],
)
def test_state_dict_is_called_again_only_after_a_change(daemon: Daemon, change: Any, monkeypatch: Any) -> None:
    job, (model, optimizer) = uuid4().hex, build(Quantized, 0)
    with attach(daemon, job, model, optimizer, strict=True) as ckpt:
        ckpt.resume()
        train(ckpt, model, optimizer, 1)
        with monkeypatch.context() as patch:
            patch.setattr(Quantized, "_save_to_state_dict", None)
            train(ckpt, model, optimizer, 2)
        change(model[0].weight.scales)
        train(ckpt, model, optimizer, 1)
    scales = model[0].weight.scales
    loaded, optimizer = build(lambda: Quantized(scales.block), 0)
    with attach(daemon, job, loaded, optimizer) as ckpt:
        assert ckpt.resume() == 4
    torch.testing.assert_close(loaded.state_dict(), model.state_dict(), rtol=0, atol=0)
    refused = pytest.raises(ModelMismatch, match=r"0\.weight\.format cannot be restored")
    with attach(daemon, job, *build(lambda: Quantized(2), 0)) as ckpt, refused:
        ckpt.resume()


def test_list_of_tensors_version_1() -> None:
    golden = bytes.fromhex(
        "789cab562a4b2d2acecccf53b25230d451502a49cd2bce2f2a06f2aa958af2cb418c682537632325"
        "1d8568d358a082e4825225105d9c9c98930a94cd2bcdc9a9ad05000adc158c"
    )
    model = Memory()
    entries = model_entries.ModelEntries(model)
    assert list(entries.create_saved_tensors({"tensors": golden})) == ["rows", "scale"]
    assert model.rows.shape == (5,)
    with pytest.raises(FormatError, match="invalid list"):
        entries.create_saved_tensors({"tensors": golden[:-4]})
