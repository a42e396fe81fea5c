"""`baftd doctor` checks the durable tier of the running daemon, and its advice keeps that tier."""

import pytest


def findings(cli, *arguments):
    return {finding["name"]: finding for finding in cli.json("doctor", *arguments)[1]["findings"]}


def test_tier_that_only_the_daemon_knows(daemon, cli):
    found = findings(cli)
    assert f"durable tier ({daemon.dirs.durable})" in found
    assert "durable tier" not in found
    assert found["daemon settings"]["state"] == "ok"
    assert f"--durable-dir {daemon.dirs.durable}" in found["daemon settings"]["advice"]
    assert not any("baftd stop" in finding["advice"] for finding in found.values())


@pytest.mark.full
@pytest.mark.parametrize("arguments", [(), ("--durable-dir", "off")])
def test_restart_advice_keeps_the_tier(daemon, cli, monkeypatch, arguments):
    monkeypatch.setenv("BAFTD_MEMORY_RETENTION", "5 min")
    advice = findings(cli, *arguments)["daemon settings"]["advice"]
    assert "To apply memory_retention, run `baftd stop`" in advice
    assert f"--durable-dir {daemon.dirs.durable}" in advice
    assert "--memory-retention" not in advice


@pytest.mark.full
def test_another_tier_is_checked_too(daemon, cli, tmp_path):
    found = findings(cli, "--durable-dir", str(tmp_path))
    assert {f"durable tier ({daemon.dirs.durable})", f"durable tier ({tmp_path})"} <= found.keys()
    assert f"--durable-dir {tmp_path}" in found["daemon settings"]["advice"]


@pytest.mark.full
def test_second_start_keeps_the_tier_and_refuses_another(daemon, cli, tmp_path):
    code, out, _ = cli("start")
    assert (code, "already running" in out) == (0, True)
    code, _, err = cli("start", "--durable-dir", str(tmp_path))
    assert (code, str(daemon.dirs.durable) in err) == (5, True)
