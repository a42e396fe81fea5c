"""A parameter that is a `ShardedTensor` is saved as its local shard."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import nn
from torch.distributed._shard import sharded_tensor
from torch.distributed._shard.sharded_optim import ShardedOptimizer
from torch.distributed._shard.sharding_spec import ChunkShardingSpec

import baft_torch
from baft_torch._state.models import ModelTree
from baftd.errors import UnsupportedTensor
from scripts.harness.daemon import Daemon
from tests.support.torch_watch import group_of_one

pytestmark = pytest.mark.filterwarnings("ignore:.*ShardedTensor:FutureWarning")


def build(shards: int = 1) -> Any:
    model = nn.Module()
    model.weight = nn.Parameter(sharded_tensor.rand(ChunkShardingSpec(0, ["rank:0/cpu"] * shards), 6, 4))
    return model


def test_the_shard_and_its_optimizer_state_are_restored(daemon: Daemon) -> None:
    found = []
    with group_of_one():
        for expected in (0, 2):
            model = build()
            local = model.weight.local_tensor()
            optimizer = ShardedOptimizer(dict(model.named_parameters()), torch.optim.Adam)
            with baft_torch.attach(model, optimizer, job="job", settings=daemon.dirs.settings(**daemon.more)) as ckpt:
                assert ckpt.resume() == expected
                for _ in range(expected, 2):
                    local.square().sum().backward()
                    optimizer.step()
                    ckpt.step()
            found.append([local, optimizer.state[local]["exp_avg"]])
    assert all(map(torch.equal, *found))


def test_separately_allocated_shards_are_refused() -> None:
    with group_of_one(), pytest.raises(UnsupportedTensor, match="2 shards on this rank"):
        ModelTree(build(2))
