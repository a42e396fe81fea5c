"""Test that `baftd keygen` creates a key once and prints only its allowlist entry to stdout."""

from __future__ import annotations

from tests.support.cli import Cli


def test_keygen(cli: Cli) -> None:
    keys = cli.dirs.base / "keys"
    flags = ("--keys-dir", str(keys), "--node", "gpu-1")
    code, line, advice = cli("keygen", *flags)
    assert code == 0
    assert line.split()[0] == "gpu-1"
    assert len(line.split()[1]) == 64
    assert str(keys / "allowed") in advice
    assert "restart a running daemon" in advice
    (keys / "allowed").write_text(line)
    assert cli("keygen", *flags) == (0, line, ""), "a key that is there stays"
    code, document = cli.json("keygen", *flags)
    assert (document["made"], document["allowed"], document["key"]) == (False, True, line.split()[1])
    code, new, advice = cli("keygen", "--force", *flags)
    assert code == 0
    assert new != line
    assert "allowed" in advice
    (keys / "node.key").chmod(0o666)
    code, nothing, why = cli("keygen", *flags)
    assert (code, nothing) == (2, "")
    assert "chmod 600" in why
