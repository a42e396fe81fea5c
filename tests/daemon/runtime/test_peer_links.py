"""Where the daemon listens for others, and that it does, as the settings say."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

from baftd.checkpoint.model.membership import NodeInfo, NodeLease
from baftd.checkpoint.model.node_view import NodeView
from baftd.daemon.runtime.peer_links import find_node, open_links, resolve_listen_address
from baftd.errors import Unreachable, UsageError
from baftd.settings import Settings
from baftd.wire.keys import make_keys
from tests.support.fakes.linked_node import question, refusal, run, say_who_asks


async def nobody() -> NodeView:
    return NodeView()


@pytest.fixture
def outward() -> str:
    """An address of this host that others reach; skips where it has none."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            probe.connect(("192.0.2.1", 9))  # sends nothing
        except OSError as error:
            pytest.skip(f"no route to other hosts: {error}")
        return str(probe.getsockname()[0])


def test_where_to_listen(outward: str) -> None:
    elsewhere, here = "redis://user:secret@192.0.2.1:6379/0", "redis://127.0.0.1:6379"

    async def test() -> None:
        for setting, redis, keys, expected in (
            ("auto", elsewhere, True, f"{outward}:7411"),
            ("auto", elsewhere, False, "127.0.0.1:0"),
            ("auto", here, True, "127.0.0.1:0"),
            ("auto", "unix:///run/redis.sock", True, "127.0.0.1:0"),
            ("auto", "", True, "127.0.0.1:0"),
            ("10.0.0.3:99", elsewhere, True, "10.0.0.3:99"),
            ("0.0.0.0:99", elsewhere, True, f"{outward}:99"),
            ("[::]:99", elsewhere, True, f"{outward}:99"),
        ):
            assert await resolve_listen_address(setting, 7411, redis, keys=keys) == expected, (setting, redis, keys)
        with pytest.raises(Unreachable, match="listen"):
            await resolve_listen_address("auto", 7411, "redis://no.such.host.invalid", keys=True)

    run(test)


def test_find_node() -> None:
    info = NodeInfo("a", "0" * 32, control="tcp://10.0.0.1:7411")

    async def nodes() -> NodeView:
        return NodeView([NodeLease(info, alive=True, silent=0.0)])

    async def test() -> None:
        assert await find_node(nodes, "a") == info
        error = await refusal(find_node(nodes, "b"))
        assert "b is not registered" in error.message
        assert "same server and database" in error.hint

    run(test)


def test_links_as_the_settings_say(tmp_path: Path, outward: str) -> None:
    async def test() -> None:
        settings = Settings(node="a", state_dir=tmp_path)
        outside = Settings(node="a", state_dir=tmp_path, listen=f"{outward}:0")
        links = await open_links(settings, nodes=nobody, answer=say_who_asks)
        assert links.address.startswith("tcp://127.0.0.1:")
        assert links.key == ""
        await links.close()
        with pytest.raises(UsageError, match="baftd keygen"):
            await open_links(outside, nodes=nobody, answer=say_who_asks)
        keys = make_keys(settings.keys)
        (settings.keys / "allowed").write_text(f"a {keys.public}\n")
        links = await open_links(outside, nodes=nobody, answer=say_who_asks)
        try:
            assert links.address.startswith(f"tcp://{outward}:")
            assert links.key == keys.public
            assert (await links.request("a", question("a"), timeout=5)).inventories == [b"a"]
        finally:
            await links.close()

    run(test)
