"""Test parsing and display of the `redis` setting."""

from __future__ import annotations

import asyncio

import pytest

from baftd.coordination.redis_link import Address
from baftd.daemon.runtime.peer_links import resolve_listen_address
from baftd.errors import UsageError
from baftd.settings.redis_url import parse_sentinel_url, redis_endpoints
from scripts.harness.daemon import RunDirs


def test_sentinel_url_parts() -> None:
    text = "rediss+sentinel://me:p%2Fw@a:1,[fd00::3]:2,b,[::1],a:1/my%2Dservice/3?sentinel_username=s&ssl_certfile=c"
    url = parse_sentinel_url(text)
    assert url is not None
    assert url.sentinels == redis_endpoints(text) == (("a", 1), ("fd00::3", 2), ("b", 26379), ("::1", 26379))
    assert (url.service, url.database, url.tls, url.sentinel_username) == ("my-service", 3, True, "s")
    assert url.server_url("fd00::9", 7) == "rediss://me:p%2Fw@[fd00::9]:7/3?ssl_certfile=c"
    assert parse_sentinel_url("redis://a:1") is None


@pytest.mark.parametrize(
    ("url", "problem"),
    [
        ("redis+sentinel://:hunter2@a:26379", "service name"),
        ("redis+sentinel://:hunter2@a:26379/svc/one", "database number"),
        ("redis+sentinel://:hunter2@/svc", "address 1"),
        ("redis+sentinel://:hunter2@a,,b/svc", "address 2"),
        ("redis+sentinel://:hunter2@a:70000/svc", "address 1"),
        ("redis+sentinel://:hunter2@::1/svc", "address 1"),
        ("redis+sentinel://:hunter2/x@a/svc", "percent-encode"),
        ("redis+sentinel://:hunter2#x@a/svc", "percent-encode"),
        ("redis+sentinel://:hunter2?x@a/svc", "address 1"),
        ("redis+sentinel://a/svc?sentinel_password=hunter2", "redis_sentinel_password_file"),
        ("redis://:hunter2@a:26379,b:26379/svc", "redis+sentinel://"),
        ("redis://:hunter2/x@a", "percent-encode"),
        ("sentinel://:hunter2@a/svc", "redis+sentinel://"),
    ],
)
def test_invalid_url_is_explained_without_its_password(run_dirs: RunDirs, url: str, problem: str) -> None:
    with pytest.raises(UsageError) as raised:
        run_dirs.settings(redis=url)
    assert problem in str(raised.value)
    assert "hunter2" not in str(raised.value)


@pytest.mark.parametrize(
    ("url", "shown"),
    [
        ("redis+sentinel://me:hunter2@[::1]:1,[::1]:2/svc/1", "redis+sentinel://[::1]:1,[::1]:2/svc/1"),
        ("redis+sentinel://:hunter2@x@a/svc?password=hunter2", "redis+sentinel://a/svc"),
        ("rediss://a:1?ssl_password=hunter2", "rediss://a:1"),
        ("unix:///run/redis.sock?password=hunter2", "unix:///run/redis.sock"),
    ],
)
def test_passwords_are_not_shown(run_dirs: RunDirs, url: str, shown: str) -> None:
    address = Address(url, "hunter2", sentinel_password="hunter2")
    assert run_dirs.settings(redis=url).shown("redis") == str(address) == shown
    assert "hunter2" not in repr(address) + repr(parse_sentinel_url(url))


@pytest.mark.parametrize("setting", ["auto", "0.0.0.0:0"])
def test_daemon_listens_on_loopback_if_all_sentinels_do(setting: str) -> None:
    url = "redis+sentinel://127.0.0.1:1,127.0.0.1:2/svc"
    assert asyncio.run(resolve_listen_address(setting, 7411, url, keys=True)) == "127.0.0.1:0"
