"""Fixtures: one Redis server for this directory, and a test bed for each kind of coordinator."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from scripts.harness.redis_server import RedisServer
from tests.coordination.stage import FACTORIES, Stage


@pytest.fixture(scope="session")
def contract_redis() -> Iterator[RedisServer]:
    with RedisServer(append_only=False) as server:
        yield server


@pytest.fixture
def redis_server(contract_redis: RedisServer) -> RedisServer:
    """The directory's server, empty."""
    contract_redis.empty()
    return contract_redis


@pytest.fixture(params=sorted(FACTORIES))
def stage(request: pytest.FixtureRequest, tmp_path: Path, redis_server: RedisServer) -> Stage:
    return Stage(FACTORIES[request.param], tmp_path, redis_server.url)
