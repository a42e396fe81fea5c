"""The private Redis server of the tests: it keeps and loses its data when told to, and leaves nothing behind."""

from __future__ import annotations

import pytest
import redis

from scripts.harness.daemon import NEVER
from scripts.harness.redis_server import RedisServer


def test_a_restart_keeps_the_data_or_loses_it() -> None:
    with RedisServer(tcp=True) as server:
        base, url = server.base, server.url
        with server.client() as client:
            client.set("kept", "1")
        server.restart()
        with redis.Redis.from_url(url) as client:
            assert client.get("kept") == b"1"
        server.restart(empty=True)
        with redis.Redis.from_url(url) as client:
            assert client.get("kept") is None
            client.set("kept", "2")
        server.empty()
        with redis.Redis.from_url(server.socket_url) as client:
            assert client.dbsize() == 0
    assert not server.running
    assert not base.exists()


def test_a_frozen_or_paused_server_answers_late() -> None:
    with RedisServer(append_only=False) as server:
        server.freeze()
        with server.client(timeout=0.1) as client, pytest.raises(redis.TimeoutError):
            client.ping()
        server.thaw()
        with server.client() as client:
            assert client.ping()
        server.pause(NEVER)
        with server.client(timeout=0.1) as client, pytest.raises(redis.TimeoutError):
            client.ping()
        server.freeze()  # and is ended all the same


@pytest.mark.parametrize("turn", [1, 2])
def test_the_shared_server_is_empty_for_every_test(redis_server: RedisServer, turn: int) -> None:
    with redis_server.client() as client:
        assert client.dbsize() == 0
        client.set("left", turn)
