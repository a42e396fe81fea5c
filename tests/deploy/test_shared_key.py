"""Test one key for all nodes, as the Kubernetes manifests and the batch script use it."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from baftd.checkpoint.model.membership import NodeInfo
from baftd.cli.doctor.host import check_keys
from baftd.cli.main import main
from baftd.errors import ProtocolError, Unreachable
from baftd.settings import load_settings
from baftd.wire.keys import AllowList, load_keys, read_allowed
from tests.support.fakes.linked_node import Mesh, open_node, question, refusal, run, say_who_asks


def keygen(directory: Path, *flags: str) -> int:
    return main(["keygen", "--keys-dir", str(directory), "--node", "a", *flags])


def test_keygen_lists_a_shared_key_once_and_keeps_the_old_one_for_rotation(tmp_path: Path) -> None:
    assert keygen(tmp_path, "--shared") == keygen(tmp_path, "--shared") == 0
    old = load_keys(tmp_path).public
    assert (tmp_path / "allowed").read_text() == f"* {old}\n"
    (tmp_path / "allowed").write_text(f"* {old}")
    assert keygen(tmp_path, "--shared", "--force") == 0
    assert read_allowed(tmp_path / "allowed") == ({old: "*", load_keys(tmp_path).public: "*"}, [])
    assert check_keys(load_settings({"keys_dir": str(tmp_path)}, environ={}, files=())).state == "ok"


def test_keygen_does_not_share_the_key_of_one_node(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert keygen(tmp_path) == 0
    line = capsys.readouterr().out
    (tmp_path / "allowed").write_text(line)
    (tmp_path / "allowed").chmod(0o600)
    assert keygen(tmp_path, "--shared") == 2
    assert (tmp_path / "allowed").read_text() == line
    assert not AllowList(tmp_path / "allowed").allows("b", line.split()[1])


def test_any_node_with_the_shared_key_connects_and_no_other(tmp_path: Path) -> None:
    keygen(tmp_path / "a", "--shared")
    shutil.copytree(tmp_path / "a", tmp_path / "b")
    shutil.copy(tmp_path / "a" / "allowed", tmp_path)
    keygen(tmp_path / "c")

    async def test() -> None:
        mesh = Mesh(tmp_path)
        a, b, c = nodes = [open_node(name, tmp_path, mesh.find, say_who_asks) for name in "abc"]
        try:
            for node in nodes:
                await node.start()
                mesh.facts[node.node] = NodeInfo(node.node, "0" * 32, control=node.address, key=node.key)
            assert (await a.request("b", question("a"), timeout=30)).inventories == [b"a"]
            assert b.allows("a")
            assert (
                "its key is not in" in (await refusal(a.request("c", question("a"), timeout=30), Unreachable)).message
            )
            with pytest.raises((ProtocolError, Unreachable)):  # the refusal may arrive after the timeout
                await c.request("a", question("c"), timeout=1)
            assert a.counters.received == 0
        finally:
            for node in nodes:
                await node.close()

    run(test)
