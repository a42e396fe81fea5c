"""Whatever a script does between steps, the bulk checks in `refresh()` agree with a new scan of the same objects."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import nn

from baft_client.adapter import watch
from baft_torch._state import watch as tensor_watch
from baft_torch._state.models import ModelTree
from baft_torch._state.training_state import TrainingState


class Job:
    """A model and an optimizer, with one `change_*` method for each way to alter them."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 4, bias=False))
        self.optimizer: Any = torch.optim.SGD(self.model.parameters())
        self.optimizer.masters = {param: param.detach().clone() for param in self.model.parameters()}
        for param in self.model.parameters():
            self.optimizer.state[param] = {"m": torch.ones(4, 4), "step": 0, "nested": [torch.ones(2, 2)]}

    def _module(self) -> nn.Module:
        return self.random.choice(list(self.model.modules()))

    def _state(self) -> dict[str, Any]:
        return self.random.choice(list(self.optimizer.state.values()))

    def _tensor(self) -> torch.Tensor:
        states = [v for each in self.optimizer.state.values() for v in each.values() if isinstance(v, torch.Tensor)]
        return self.random.choice([*self.model.parameters(), *self.model.buffers(), *states])

    def _name(self, prefix: str) -> str:
        return f"{prefix}{self.random.randrange(2)}"

    def change_values(self) -> None:
        self._tensor().detach().add_(1)

    def change_data(self) -> None:
        tensor = self._tensor()
        tensor.data = tensor.data.clone()

    def change_shape_in_place(self) -> None:
        tensor = self._tensor()
        tensor.data = tensor.data.unsqueeze(0)

    def change_strides_in_place(self) -> None:
        tensor = self._tensor()
        tensor.data = tensor.data.transpose(0, -1)

    def change_dtype(self) -> None:
        if (tensor := self._tensor()).is_floating_point():
            tensor.data = tensor.data.view(torch.bfloat16) if tensor.dtype is torch.half else tensor.data.half()

    def change_parameter(self) -> None:
        value = self.random.choice([None, nn.Parameter(torch.ones(4, 4)), next(self.model.parameters())])
        self._module().register_parameter(self._name("p"), value)

    def change_buffer(self) -> None:
        name = self._name("b")
        value = self.random.choice([None, torch.ones(4), torch.ones(5)])
        self._module().register_buffer(name, value, persistent=name == "b0")

    def change_running_mean(self) -> None:
        self.model[1].running_mean = torch.ones(4)

    def change_module(self) -> None:
        self._module().add_module(self._name("m"), nn.Linear(2, 2))

    def change_name(self) -> None:
        holder = self.random.choice([self._module()._parameters, self._state()])
        if holder and "renamed" not in holder:
            holder["renamed"] = holder.popitem()[1]

    def change_state_value(self) -> None:
        values = [1, 2.0, None, torch.ones(4, 4), [torch.ones(2, 2)]]
        self._state()[self.random.choice(["m", "step", "nested", "new"])] = self.random.choice(values)

    def change_state_dict(self) -> None:
        param = self.random.choice(list(self.optimizer.state))
        self.optimizer.state[param] = {"m": torch.ones(4, 4)}

    def change_groups(self) -> None:
        param = nn.Parameter(torch.ones(3))
        self.optimizer.add_param_group({"params": [param]})

    def change_group_order(self) -> None:
        self.optimizer.param_groups[0]["params"].reverse()

    def change_group_of_parameter(self) -> None:
        groups = self.optimizer.param_groups
        if len(groups) > 1:
            groups[1]["params"].insert(0, groups[0]["params"].pop())

    def change_attribute(self) -> None:
        self.optimizer.masters[self.random.choice(list(self.optimizer.masters))] = torch.ones(4, 4)


def described(state: TrainingState) -> object:
    sources = state.refresh()
    assert sources.identities == state.identities()
    assert sources.addresses == [item.address() for item in state.items]
    return sources.entries, sources.addresses, list(sources.identities), state.aux_state()


@pytest.mark.parametrize("shortcuts", [True, False], ids=["native", "python"])
def test_refresh_equals_a_new_scan(shortcuts: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    if not shortcuts:
        monkeypatch.setattr(watch, "same_slots", watch._same_slots)
        monkeypatch.setattr(watch, "same_members", None)
        monkeypatch.setattr(tensor_watch, "read_tensors", None)
    changes: list[Callable[[Job], None]] = [each for name, each in vars(Job).items() if name.startswith("change_")]
    for seed in range(2):
        job = Job(2 * seed + shortcuts)
        state = TrainingState(ModelTree(job.model), [job.optimizer])
        for change in job.random.sample(changes * 2, 2 * len(changes)):
            assert state.refresh() is state.refresh()
            change(job)
            scanned = TrainingState(ModelTree(job.model), [job.optimizer])
            assert described(state) == described(scanned), f"seed {seed}, {change.__name__}"


def test_a_step_that_changes_only_values_keeps_the_source_table(monkeypatch: pytest.MonkeyPatch) -> None:
    job = Job(0)
    job.model[0].empty = job.model[2].empty = nn.Parameter(torch.empty(0))  # one tensor with two entries
    state = TrainingState(ModelTree(job.model), [job.optimizer])
    sources = state.refresh()
    before = sources.identities
    job.model[0].weight.detach().add_(1)
    job._state()["step"] += 1
    with monkeypatch.context() as patch:
        patch.delattr(tensor_watch, "_read_slowly")  # the bulk check must suffice
        assert state.refresh() is sources
    job.model[2].requires_grad_(False)
    with torch.autocast("cpu"):
        assert state.refresh() is sources
    assert [old != new for old, new in zip(before, sources.identities, strict=True)] == [True] + [False] * (
        len(before) - 1
    )


def test_the_native_reader_agrees_with_torch() -> None:
    base = torch.arange(720.0)
    with torch.inference_mode():
        inference = torch.ones(3)
    wide = base.view(1, 2, 3, 4, 5, 6)
    tensors = [base[5:], base[3:3], base[7], base.view(torch.uint8)[9:], inference, wide.transpose(1, 2), wide.detach()]
    tensors += [nn.Parameter(torch.ones(size, dtype=torch.complex128)) for size in range(40)]
    watched = tensor_watch.TensorWatch(tensors)
    assert watched._offsets is not None, "this version of torch has another layout, so every step is slower"
    before = watched.read(len(tensors))
    tensors[6].transpose_(4, 5)
    tensors[10].data = torch.ones(3, dtype=torch.complex128)
    tensors[11].untyped_storage().resize_(0)
    torch.utils.swap_tensors(tensors[12], tensors[13])
    for count in (0, 1, len(tensors)):
        after = watched.read(count)
        assert after[:3] == tensor_watch._read_slowly(tensors[:count])[:3]
    assert [i for i in range(count) if before[3][8 * i : 8 * i + 8] != after[3][8 * i : 8 * i + 8]] == [6, 12, 13]
