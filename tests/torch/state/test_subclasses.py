"""Save and restore wrapper subclasses. tests/integrations/test_torchao.py runs the real library.

The golden file holds the entries, bytes and auxiliary state of `trained(0)` in format 2. Do not regenerate it.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import pytest
import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Shard

from baft_torch._restore.resume import load_tensors
from baft_torch._restore.subclasses import inner_tensors_as_saved
from baft_torch._state.training_state import TrainingState
from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.checkpoint.serialization.state_tree import decode
from baftd.errors import FormatError, ModelMismatch, UnsupportedTensor
from scripts.harness.daemon import ROOT
from tests.support.fakes.torch_process_group import fake_ranks, holder, state_of
from tests.support.torch_image import MemoryImage, snapshot

GOLDEN = ROOT / "tests/data/torch/subclasses-v2.bin"


@dataclass(frozen=True)
class Config:
    bits: int = 8


class Packed(torch.Tensor):
    """Has codes, which may be `Packed` again, an optional scale, and any context."""

    __torch_function__ = torch._C._disabled_torch_function_impl

    def __new__(cls, codes: Any, scale: Any = None, context: Any = None) -> Any:
        return torch.Tensor._make_wrapper_subclass(cls, codes.shape, dtype=torch.float32, device=codes.device)

    def __init__(self, codes: Any, scale: Any = None, context: Any = None) -> None:
        self.codes, self.scale, self.context = codes, scale, context

    def __tensor_flatten__(self) -> Any:
        return ["codes"] if self.scale is None else ["codes", "scale"], self.context

    @classmethod
    def __tensor_unflatten__(cls, inner: Any, context: Any, size: Any, stride: Any) -> Any:
        return cls(inner["codes"], inner.get("scale"), context)

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        assert func in (torch.ops.aten.detach.default, torch.ops.aten.view.default), func
        return type(args[0])(args[0].codes, args[0].scale, args[0].context)


class Moment(Packed):
    pass


@pytest.fixture
def allowed() -> Iterator[None]:
    with torch.serialization.safe_globals([Moment]):
        yield


def codes(seed: int) -> torch.Tensor:
    return torch.arange(seed, seed + 6, dtype=torch.int8).view(2, 3)


def fresh(seed: int, config: Config = Config()) -> tuple[Any, Any]:
    weight = Packed(Packed(codes(seed), torch.full((2,), seed + 0.5)), None, {"config": config, "shift": seed + 0.25})
    model = holder(weight=nn.Parameter(weight), table=Packed(codes(seed + 1)))
    return model, torch.optim.SGD(model.parameters())


def trained(seed: int) -> tuple[Any, Any]:
    model, optimizer = fresh(seed)
    model.weight.scale = torch.tensor(3.0)
    optimizer.state[model.weight].update(
        moment=Moment(Moment(codes(20)), torch.ones(2), [True, torch.Size([2, 3]), torch.bfloat16, float("inf")]),
        history=[Packed(codes(30), None, {"config": Config(), "shift": 1.0})],
    )
    return model, optimizer


def contents(value: Any) -> Any:
    if isinstance(value, Packed):
        return type(value), contents(value.codes), contents(value.scale), value.context
    if isinstance(value, dict | list):
        return {key: contents(value[key]) for key in (value if isinstance(value, dict) else range(len(value)))}
    return (value.dtype, value.tolist()) if isinstance(value, torch.Tensor) else value


def everything(model: Any, optimizer: Any) -> Any:
    return contents([model.weight, model.table, optimizer.state.get(model.weight)])


def restore(image: MemoryImage, model: Any, *optimizers: Any) -> None:
    state = state_of(model, optimizers)
    with inner_tensors_as_saved(state, [image.small], 0):
        load_tensors(image, state, image.small)


def save(model: Any, *optimizers: Any) -> MemoryImage:
    return snapshot(state_of(model, optimizers))


def golden() -> MemoryImage:
    saved = decode(GOLDEN.read_bytes())
    entries = {name: TensorEntry(name, *fields) for name, fields in saved["entries"].items()}
    return MemoryImage(entries, saved["data"], saved["aux"])


@pytest.mark.usefixtures("allowed")
@pytest.mark.parametrize("source", [lambda: save(*trained(0)), golden], ids=["new", "golden"])
def test_weights_are_filled_in_place_and_state_is_rebuilt(source: Any) -> None:
    model, optimizer = fresh(7)
    weight, inner = model.weight, model.weight.codes.codes
    restore(source(), model, optimizer)
    assert everything(model, optimizer) == everything(*trained(0))
    assert model.weight is weight
    assert weight.codes.codes is inner


def test_only_a_state_with_subclasses_has_the_format_that_older_releases_refuse() -> None:
    assert save(fresh(0)[0]).small["format"] == 2
    assert not {"format", "subclasses"} & save(nn.Linear(1, 1)).small.keys()


def test_replaced_inner_tensors_and_contexts_are_followed() -> None:
    model, _ = fresh(0)
    state = state_of(model)
    changes = (
        lambda: setattr(model.weight.codes, "codes", codes(40)),
        lambda: model.weight.context.update(shift=-1.0),
        lambda: setattr(model.weight, "scale", torch.ones(1)),
        lambda: setattr(model, "table", Packed(codes(50))),
    )
    for change in changes:
        change()
        loaded, _ = fresh(7)
        restore(snapshot(state), loaded)
        assert contents([loaded.weight, loaded.table]) == contents([model.weight, model.table])
    items = state.items
    state.refresh()
    assert state.items is items  # no rescan if nothing has changed


def test_inner_tensors_that_start_shared_are_separated() -> None:
    shared = codes(0)
    model = holder(a=Packed(shared), b=Packed(shared))
    restore(save(holder(a=Packed(codes(1)), b=Packed(codes(2)))), model)
    assert (model.a.codes.tolist(), model.b.codes.tolist()) == (codes(1).tolist(), codes(2).tolist())


@pytest.mark.usefixtures("allowed")
def test_another_configuration_is_refused_and_nothing_changes() -> None:
    model, optimizer = fresh(7, Config(bits=4))
    with pytest.raises(ModelMismatch, match=r"model.weight is a differently configured Packed.*Config\(bits=8\)"):
        restore(save(*trained(0)), model, optimizer)
    assert everything(model, optimizer) == everything(*fresh(7, Config(bits=4)))


def test_a_shard_from_another_position_is_refused() -> None:
    def sharded(rank: int) -> TrainingState:
        become(rank, 2)
        weight = DTensor.from_local(Packed(codes(rank)), init_device_mesh("cpu", (2,)), [Shard(0)])
        return state_of(holder(weight=weight), rank=rank, world=2)

    with fake_ranks() as become:
        image = snapshot(sharded(0))
        load_tensors(image, sharded(0), image.small)
        with pytest.raises(ModelMismatch, match=r"model\.weight was saved with shape and ranges"):
            load_tensors(image, sharded(1), image.small)


def test_state_that_a_restart_could_not_create_is_refused_when_it_appears() -> None:
    model, optimizer = trained(0)
    with pytest.raises(UnsupportedTensor, match=r"add_safe_globals\(\[Moment\]\)"):
        save(model, optimizer)
    for context, message in ((object(), "not plain data"), (torch.ones(1), "a tensor as part of the context")):
        optimizer.state[model.weight] = {"moment": Packed(codes(0), None, context)}
        with pytest.raises(UnsupportedTensor, match=message):
            save(model, optimizer)


@pytest.mark.parametrize("name", [[__name__, "Moment"], ["this", "s"], ["collections", "OrderedDict"]])
def test_a_checkpoint_cannot_name_code_to_run(name: list[str]) -> None:
    image = golden()
    found = json.loads(image.small["subclasses"])
    found["descriptions"][found["tensors"]["optim.0.weight.moment"]]["class"] = name
    image.small["subclasses"] = json.dumps(found)
    with pytest.raises(ModelMismatch, match="which this process has not allowed"):
        restore(image, *fresh(7))
    assert "this" not in sys.modules


@pytest.mark.parametrize(
    "text", ["", "[]", '{"descriptions": [{}], "tensors": {}}', '{"descriptions": [], "tensors": {"a": 0}}']
)
def test_malformed_descriptions_are_a_format_error(text: str) -> None:
    image = golden()
    image.small["subclasses"] = text
    with pytest.raises(FormatError, match="invalid tensor subclasses"):
        restore(image, *fresh(7))
