"""Test node keys and the allowlist."""

from __future__ import annotations

import socket
from dataclasses import replace
from pathlib import Path

import pytest

from baftd.errors import ProtocolError, UsageError
from baftd.wire.keys import AllowList, load_keys, make_keys, read_allowed
from baftd.wire.links import Links
from tests.support.fakes.linked_node import Mesh, open_node, question, refusal, run, say_who_asks

KEY = "0123456789abcdef" * 4


class Clock:
    """Seconds that pass when the test says so."""

    def __init__(self) -> None:
        self.now = 0.0

    def __call__(self) -> float:
        return self.now


# ---------------------------------------------------------------- files


def test_keys_are_made_once(tmp_path: Path) -> None:
    keys = make_keys(tmp_path / "state" / "keys")
    assert [path.stat().st_mode & 0o777 for path in (tmp_path / "state", tmp_path / "state" / "keys")] == [0o700] * 2
    assert [(path.name, path.stat().st_mode & 0o777) for path in (tmp_path / "state" / "keys").iterdir()] == [
        ("node.key", 0o600)
    ]
    assert load_keys(tmp_path / "state" / "keys") == keys
    assert keys.secret.hex() not in repr(keys)
    with pytest.raises(UsageError, match="--force"):
        make_keys(tmp_path / "state" / "keys")
    assert load_keys(tmp_path / "state" / "keys") == keys
    assert make_keys(tmp_path / "state" / "keys", force=True) != keys


def test_keys_that_are_not_safe(tmp_path: Path) -> None:
    assert load_keys(tmp_path / "none") is None
    make_keys(tmp_path / "keys")
    path = tmp_path / "keys" / "node.key"
    path.chmod(0o640)
    with pytest.raises(UsageError, match="chmod 600"):
        load_keys(path.parent)
    path.chmod(0o600)
    path.parent.chmod(0o770)
    with pytest.raises(UsageError, match="chmod 700"):
        load_keys(path.parent)
    path.parent.chmod(0o700)
    path.write_text("half a key")
    with pytest.raises(UsageError, match="does not contain a valid key"):
        load_keys(path.parent)


def test_the_list_says_which_lines_it_leaves_out(tmp_path: Path) -> None:
    path = tmp_path / "allowed"
    assert read_allowed(path) == ({}, ["it cannot be read: No such file or directory"])
    other = KEY[::-1]
    path.write_text(f"# all\n\ngpu-1 {KEY}  # old\ngpu-1 {other}\ngpu-2 {KEY}\ngpu-3\ngpu-4 {KEY[:-1]}\n")
    nodes, problems = read_allowed(path)
    assert nodes == {KEY: "gpu-1", other: "gpu-1"}
    assert [problem.split()[1] for problem in problems] == ["5", "6", "7"]
    path.chmod(0o666)
    assert read_allowed(path)[0] == {}


def test_the_list_is_read_anew(tmp_path: Path) -> None:
    clock = Clock()
    allowed = AllowList(tmp_path / "allowed", clock=clock)
    assert allowed.node_of(KEY) is None
    for text, node in ((f"gpu-1 {KEY}", "gpu-1"), (f"gpu-2 {KEY}", "gpu-2"), ("", None), (f"gpu-3 {KEY}", "gpu-3")):
        new = tmp_path / "new"
        new.write_text(text)
        new.replace(allowed.path)
        clock.now += 1
        assert allowed.node_of(KEY) == node
    allowed.path.unlink()
    clock.now += 1
    assert allowed.node_of(KEY) is None


# ---------------------------------------------------------------- connections


def test_nodes_with_keys(tmp_path: Path) -> None:
    async def test() -> None:
        async with Mesh(tmp_path) as mesh:
            nodes = [await mesh.add(name) for name in "ab"]
            for one, other in (nodes, nodes[::-1]):
                assert (await one.request(other.node, question(one.node), timeout=5)).inventories == [one.node.encode()]
            error = await refusal(nodes[0].request("b", question("b"), timeout=5), ProtocolError)
            assert "the key belongs to node a" in error.message
            assert nodes[1].counters.refused == {"node": 1}

    run(test)


def test_a_key_that_is_taken_from_the_list(tmp_path: Path) -> None:
    """It ends at once what it may do, on connections that stand and on new ones; other nodes go on."""

    async def test() -> None:
        clock = Clock()
        async with Mesh(tmp_path) as mesh:
            a, b, c = [await mesh.add(name, allowed=AllowList(tmp_path / "allowed", clock=clock)) for name in "abc"]
            await a.request("b", question("a"), timeout=5)
            await b.request("a", question("b"), timeout=5)
            lines = (tmp_path / "allowed").read_text().splitlines(keepends=True)
            (tmp_path / "allowed").write_text("".join(line for line in lines if not line.startswith("a ")))
            clock.now += 1
            error = await refusal(a.request("b", question("a"), timeout=5), ProtocolError)
            assert "no longer allows the key of node a" in error.message
            error = await refusal(a.request("c", question("a"), timeout=5))
            assert "this node's key is not in its allowlist" in error.message
            assert c.counters.refused == {"key": 1}
            assert "its key is not in" in (await refusal(b.request("a", question("b"), timeout=5))).message
            assert (await c.request("b", question("c"), timeout=5)).inventories == [b"c"]
            (tmp_path / "allowed").write_text("".join(lines))
            clock.now += 1
            assert (await a.request("c", question("a"), timeout=5)).inventories == [b"a"]

    run(test)


def test_another_daemon_than_the_one_that_is_registered(tmp_path: Path) -> None:
    async def test() -> None:
        async with Mesh(tmp_path) as mesh:
            a = await mesh.add("a")
            await mesh.add("b")
            await mesh.add("c")
            mesh.facts["b"] = replace(mesh.facts["b"], control=mesh.facts["c"].control)
            error = await refusal(a.request("b", question("a"), timeout=5))
            assert "does not have its registered key" in error.message
            mesh.facts["b"] = replace(mesh.facts["c"], name="b")
            assert "its key is not in" in (await refusal(a.request("b", question("a"), timeout=5))).message

    run(test)


def test_with_and_without_keys(tmp_path: Path) -> None:
    async def test() -> None:
        async with Mesh(tmp_path) as keyed, Mesh() as bare:
            a, b = await keyed.add("a"), await bare.add("b")
            bare.facts["a"], keyed.facts["b"] = keyed.facts["a"], bare.facts["b"]
            assert "its daemon has no keys" in (await refusal(a.request("b", question("a"), timeout=5))).message
            error = await refusal(b.request("a", question("b"), timeout=5))
            assert "this daemon has no keys" in error.message
            assert "baftd keygen" in error.hint
            bare.facts["a"] = replace(bare.facts["a"], key="")  # as somebody may have written it into the registry
            assert (
                "does not have its registered key" in (await refusal(b.request("a", question("b"), timeout=5))).message
            )
            bare.facts["a"] = replace(bare.facts["a"], control="tcp://192.0.2.1:7411")
            assert "this daemon has no keys" in (await refusal(b.request("a", question("b"), timeout=5))).message

    run(test)


def test_other_hosts_need_keys(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="keys require an allowlist"):
        Links("a", listen="127.0.0.1:0", find=Mesh().find, answer=say_who_asks, keys=make_keys(tmp_path / "keys"))

    async def test() -> None:
        for listen in ("0.0.0.0:0", "192.0.2.1:7411", "[::]:0"):
            links = open_node("a", None, Mesh().find, say_who_asks, listen=listen)
            with pytest.raises(UsageError, match="baftd keygen"):
                await links.start()

    run(test)


def test_addresses_that_cannot_be_had(tmp_path: Path) -> None:
    async def test() -> None:
        async with Mesh(tmp_path) as mesh:
            a = await mesh.add("a")
            for listen in (a.address.removeprefix("tcp://"), "192.0.2.1:7411", "no.such.host.invalid:1", "7411"):
                with pytest.raises(UsageError, match="cannot be listened on") as caught:
                    await mesh.add("b", listen=listen)
                assert listen in caught.value.message

    run(test)


def test_ipv6(tmp_path: Path) -> None:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError as error:
        pytest.skip(f"no IPv6 here: {error}")

    async def test() -> None:
        async with Mesh(tmp_path) as mesh:
            a = await mesh.add("a", listen="[::1]:0")
            b = await mesh.add("b")
            assert a.address.startswith("tcp://[::1]:")
            assert (await a.request("b", question("a"), timeout=5)).inventories == [b"a"]
            assert (await b.request("a", question("b"), timeout=5)).inventories == [b"b"]

    run(test)
