"""The key of a cached graph changes with everything that is compiled into it."""

import importlib
import os
import sys
import weakref
from types import ModuleType

import pytest

ms = pytest.importorskip("mindspore")

from baft_mindspore._state import _graph_key  # noqa: E402

config = ModuleType("config")
config.scale = 1.0


class Net(ms.nn.Cell):
    def __init__(self):
        super().__init__()
        self.dense, self.mask = ms.nn.Dense(2, 2), ms.Tensor([1.0, 0.0])
        self.generator = ms.Generator()
        self.generator._seed.name, self.generator._offset.name = "seed", "offset"  # by default, they are numbered

    def construct(self, x):
        return self.dense(x) * self.mask * config.scale * len(os.getenv("MODEL_SIZE", "x"))


CHANGES = {
    "argument": lambda net, patch: sys.argv.append("--rate=2"),
    "script": lambda net, patch: os.truncate(sys.argv[0], 0),
    "module attribute": lambda net, patch: patch.setattr(config, "scale", 2.0),
    "variable": lambda net, patch: patch.setenv("MODEL_SIZE", "xx"),
    "compiler variable": lambda net, patch: patch.setenv("MS_DEV_JIT_SYNTAX_LEVEL", "0"),
    "constant": lambda net, patch: setattr(net, "mask", ms.Tensor([1.0, 1.0])),
    "strategy": lambda net, patch: net.dense.matmul.add_prim_attr("in_strategy", ((2, 1), (1, 1))),
    "stage": lambda net, patch: setattr(net.dense, "pipeline_stage", 1),
    "precision": lambda net, patch: net.to_float(ms.float16),
    "frozen": lambda net, patch: setattr(net.dense.bias, "requires_grad", False),
    "hook": lambda net, patch: net.dense.bias.register_hook(lambda gradient: gradient * 2),
}


@pytest.mark.parametrize("name", CHANGES)
def test_a_change_gives_another_key(name, monkeypatch, tmp_path):
    (tmp_path / "train.py").write_text("pass")
    monkeypatch.setattr(sys, "argv", [str(tmp_path / "train.py")])
    first, net = Net(), Net()
    key = _graph_key.graph_key(first)
    monkeypatch.setenv("MS_SCHED_PORT", "1234")
    assert _graph_key.graph_key(net) == key
    CHANGES[name](net, monkeypatch)
    assert _graph_key.graph_key(net) != key


def test_the_walk_stops_at_the_code_of_an_installed_package(monkeypatch, tmp_path):
    (tmp_path / "model_zoo-1.0.dist-info").mkdir()
    (tmp_path / "model_zoo").mkdir()
    source = tmp_path / "model_zoo/__init__.py"
    source.write_text("class Config:\n    registry = []\n")
    monkeypatch.syspath_prepend(tmp_path)
    net = Net()
    net.config = importlib.import_module("model_zoo").Config()
    key = _graph_key.graph_key(net)
    net.config.registry.append(weakref.proxy(set()))
    assert _graph_key.graph_key(net) == key

    net.config.width = 2
    wider = _graph_key.graph_key(net)
    source.write_text("# another release")
    _graph_key._source_digest.cache_clear()
    assert len({key, wider, _graph_key.graph_key(net)}) == 3


def test_the_walk_has_a_deadline(monkeypatch):
    monkeypatch.setattr(_graph_key, "TIMEOUT", -1)
    with pytest.raises(TimeoutError):
        _graph_key.graph_key(Net())
