"""Test that the doctor chooses its advice from exception types, whatever the messages say."""

from __future__ import annotations

import time

import pytest
from redis import exceptions

from baftd.cli.doctor.durable_tier import store_advice
from baftd.cli.doctor.redis_server import _connection_advice
from baftd.coordination.redis_link import Address, RedisLink
from baftd.errors import Degraded, Unreachable
from baftd.storage.objectstore.errors import translate_store_error

URL = "gs://bucket/prefix"


@pytest.mark.parametrize(
    ("cause", "advice"),
    [
        (exceptions.ConnectionError("Connection refused"), "firewall"),
        (exceptions.TimeoutError("Timeout reading from socket"), "firewall"),
        (exceptions.ConnectionError("[SSL: CERTIFICATE_VERIFY_FAILED]"), "`redis_ca`"),
        (exceptions.OutOfMemoryError("command not allowed"), "own hint"),
        (exceptions.ResponseError("MISCONF Errors writing to the AOF file"), "own hint"),
        (ConnectionError("any reason that the link gives"), "own hint"),
    ],
)
def test_redis_advice(cause: Exception, advice: str) -> None:
    link = RedisLink(Address("redis://127.0.0.1:1"), clock=time.monotonic)  # never connected
    error = Unreachable("any text.", hint="own hint")
    error.__context__ = cause
    assert advice in _connection_advice(link, error)


@pytest.mark.parametrize("text", ["operation timed out", "<Code>SlowDown</Code>", "something unexpected"])
def test_store_advice_does_not_suggest_the_doctor(text: str) -> None:
    error = translate_store_error(Exception(text), "listing", URL)
    error.__cause__ = Exception(text)
    assert "`durable_endpoint`" in store_advice(error, URL)


def test_store_advice_after_a_timeout() -> None:
    assert "`durable_endpoint`" in store_advice(Degraded("any text.", hint="any hint"), URL)


def test_store_advice_keeps_a_specific_hint() -> None:
    error = translate_store_error(Exception("NoSuchBucket"), "listing", URL)
    error.__cause__ = Exception("NoSuchBucket")
    assert store_advice(error, URL) == error.hint != ""
