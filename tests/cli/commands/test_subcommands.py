"""Test the requests, output and exit code of each subcommand with canned daemon replies."""

from __future__ import annotations

import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest

from baftd import __version__
from baftd.cli.doctor import startup
from baftd.settings import Settings
from baftd.wire.messages import (
    Ack,
    CheckpointRow,
    ErrorReply,
    GcReply,
    GcRequest,
    ListReply,
    ListRequest,
    Progress,
    RestoreReply,
    RestoreRequest,
    RestoreSource,
    StatusRequest,
    StopRequest,
    VerifyReply,
    VerifyRequest,
)
from baftd.wire.messages.operating import RunsReply, RunsRequest
from baftd.wire.messages.roster import RosterReply, RosterRequest
from scripts.harness.daemon import RunDirs
from tests.cli.samples import STATUS
from tests.support.cli import Cli, Serve

ROWS = [
    CheckpointRow(
        job="gpt", epoch=2, step=12, updates=12, tiers=["memory"], parts=2, world=2, bytes=3 << 20, state="committed"
    ),
    CheckpointRow(
        job="gpt",
        epoch=2,
        step=10,
        updates=10,
        tiers=["memory", "durable"],
        parts=2,
        world=2,
        bytes=3 << 20,
        state="committed",
        pinned=True,
        path="/ckpt/gpt/step-10.e2",
    ),
    CheckpointRow(
        job="gpt",
        epoch=1,
        step=10,
        updates=9,
        tiers=["durable"],
        parts=2,
        world=2,
        bytes=3 << 20,
        state="quarantined",
        reason="rank 1: [red]chunk 3[/red] is not what its digest says\x1b[2J",
    ),
]


PLAN = RestoreReply(
    job="gpt",
    epoch=2,
    step=10,
    updates=10,
    world=2,
    sources=[
        RestoreSource(rank=0, tier="memory", where="/dev/shm/baftd-0/gpt/rank-00000.slot-1", bytes=2_000_000_000),
        RestoreSource(rank=1, tier="durable", where="/ckpt/gpt/step-10.e2/rank-00001.safetensors", bytes=3_000_000_000),
    ],
    passed_over=["step 12: rank 1 has no verified shard"],
    fenced=[],
    lost_steps=2,
    seconds=1.25,
)


def test_list(cli: Cli, serve: Serve) -> None:
    serve({ListRequest: ListReply(rows=ROWS)})
    code, out, _ = cli("list")
    lines = out.splitlines()
    assert code == 0
    assert lines[0].split()[:5] == ["job", "step", "fencing", "epoch", "state"]
    assert lines[1].split() == ["gpt", "12", "2", "committed", "memory", "2/2", "3.00", "MiB"]
    assert "committed (in use)" in lines[2]
    assert "memory+durable" in lines[2]
    assert "/ckpt/gpt/step-10.e2" in lines[2]
    assert "[red]chunk 3[/red]" in lines[3]
    assert "\x1b" not in out
    code, document = cli.json("list")
    assert [row["step"] for row in document["rows"]] == [12, 10, 10]


def test_list_of_nothing(cli: Cli, serve: Serve) -> None:
    serve({ListRequest: ListReply(rows=[])})
    assert cli("list")[:2] == (0, "No checkpoint.\n")
    assert cli("list", "--job", "gpt")[1] == "No checkpoint of job gpt.\n"
    assert cli.json("list")[1]["rows"] == []


def test_show(cli: Cli, serve: Serve) -> None:
    serve({ListRequest: ListReply(rows=ROWS)})
    code, out, _ = cli("show", "10", "--job", "gpt")
    assert code == 0
    assert "job gpt step 10 fencing epoch 2: committed (in use)" in out
    assert "job gpt step 10 fencing epoch 1: quarantined" in out
    assert "path     /ckpt/gpt/step-10.e2" in out
    assert "\x1b" not in out
    assert [row["epoch"] for row in cli.json("show", "10", "--epoch", "1")[1]["rows"]] == [1]
    code, _, err = cli("show", "11", "--job", "gpt")
    assert code == 1
    assert "no checkpoint of step 11 of job gpt" in err
    assert "gpt 12, gpt 10" in err
    assert "`baftd list --job gpt` shows all of them." in err
    code, _, err = cli("show", "11", "--epoch", "1")
    assert code == 1
    assert "no checkpoint of step 11 in fencing epoch 1." in err
    assert "gpt 12 (fencing epoch 2)" in err
    code, _, err = cli("show", "12", "--tensors")
    assert code == 2
    assert "not durable" in err


def test_show_where_there_is_nothing_says_what_to_do_next(cli: Cli, serve: Serve) -> None:
    serve({ListRequest: ListReply(rows=[])})
    code, _, err = cli("show", "11", "--job", "gpt")
    assert code == 1
    assert "no checkpoint of step 11 of job gpt. This job has no checkpoints; `baftd list` shows" in err
    code, _, err = cli("show", "11")
    assert code == 1
    assert "no checkpoint of step 11. There are no checkpoints here; `baftd status` shows" in err


@pytest.mark.parametrize("step", ["9007199254740992", "9" * 5000])
def test_a_step_that_no_message_holds(cli: Cli, step: str) -> None:
    code, _, err = cli("show", step)
    assert code == 2
    assert "the maximum is 9007199254740991" in err


def test_show_a_step_of_two_jobs(cli: Cli, serve: Serve) -> None:
    other = CheckpointRow(
        job="bert", epoch=1, step=12, updates=1, tiers=["memory"], parts=1, world=1, bytes=1, state="committed"
    )
    serve({ListRequest: ListReply(rows=[*ROWS, other])})
    code, _, err = cli("show", "12")
    assert code == 2
    assert "bert, gpt" in err


def test_verify(cli: Cli, serve: Serve) -> None:
    progress = Progress(what="reading step 10", done=1, total=2)
    reply = VerifyReply(ok=True, lines=["step 10 rank 0: 12 chunks, all as digested"])
    server = serve({VerifyRequest: [progress, reply]})
    code, out, err = cli("verify", "10", "--job", "gpt", "--epoch", "2")
    assert code == 0
    assert out.splitlines() == ["step 10 rank 0: 12 chunks, all as digested", "All verified."]
    assert err == ""
    assert (server.received[0].step, server.received[0].epoch) == (10, 2)


def test_verify_that_fails(cli: Cli, serve: Serve) -> None:
    serve({VerifyRequest: VerifyReply(ok=False, lines=["step 10 rank 1: chunk 3 is damaged"])})
    code, out, _ = cli("verify", "--job", "gpt")
    assert code == 4
    assert "Corruption found" in out
    assert cli.json("verify", "--job", "gpt")[0] == 4


def test_restore(cli: Cli, serve: Serve) -> None:
    server = serve({RestoreRequest: PLAN, RosterRequest: RosterReply(), RunsRequest: RunsReply()})
    code, out, _ = cli("restore", "--job", "gpt", "--at-most", "11", "--force")
    assert code == 0
    (request,) = (message for message in server.received if isinstance(message, RestoreRequest))
    assert (request.at_most, request.step, request.force, request.dry_run) == (11, None, True, False)
    for text in (
        "restore plan for job gpt: step 10 (fencing epoch 2, 10 updates), 2 ranks, 4.66 GiB",
        "/ckpt/gpt/step-10.e2/rank-00001.safetensors",
        "skipped: step 12: rank 1 has no verified shard",
        "steps lost: 2 (the job had reached 12)",
        "verified in 1.2 s",
        "next: restart the job with 2 ranks, using the same command as before.",
    ):
        assert text in out


def test_restore_dry_run(cli: Cli, serve: Serve) -> None:
    serve({RestoreRequest: RestoreReply(**{name: getattr(PLAN, name) for name in (
        "job", "epoch", "step", "updates", "world", "sources", "passed_over", "fenced", "lost_steps", "seconds"
    )}, dry_run=True)})  # fmt: skip
    code, out, _ = cli("restore", "--job", "gpt", "--dry-run")
    assert code == 0
    assert "would restore job gpt: step 10" in out
    assert "estimate: 4 s" in out
    assert "torchrun" not in out
    document = cli.json("restore", "--job", "gpt", "--dry-run")[1]
    assert document["estimate_seconds"] == 4.0
    assert document["dry_run"] is True


def test_restore_refuses_contradictions(cli: Cli) -> None:
    assert cli("restore", "--job", "gpt", "--step", "3", "--at-most", "4")[0] == 2
    assert cli("restore", "--job", "gpt", "--epoch", "3")[0] == 2
    code, _, err = cli("restore", "--job", "gpt", "--format", "safetensors")
    assert code == 2
    assert "--to DIR" in err
    assert cli("restore")[0] == 2


def test_gc(cli: Cli, serve: Serve) -> None:
    server = serve({GcRequest: GcReply(lines=["slots of job old: finished"], bytes=5 << 30)})
    code, out, _ = cli("gc", "--dry-run")
    assert code == 0
    assert out.splitlines() == ["slots of job old: finished", "5.00 GiB would be freed."]
    assert server.received[0].dry_run is True
    assert cli("gc")[1].endswith("5.00 GiB freed.\n")
    assert cli.json("gc")[1]["dry_run"] is False


@pytest.mark.parametrize(
    ("code", "exit_code"),
    [("nothing_restorable", 3), ("format", 4), ("no_room", 5), ("try_again", 75), ("fenced", 1), ("new_one", 1)],
)
def test_the_daemons_errors_become_exit_codes(cli: Cli, serve: Serve, code: str, exit_code: int) -> None:
    serve({RestoreRequest: ErrorReply(code=code, message="it failed on rank 3.", hint="Do this.")})
    found, out, err = cli("restore", "--job", "gpt")
    assert (found, out, err) == (exit_code, "", "baftd: it failed on rank 3. Do this.\n")
    found, document = cli.json("restore", "--job", "gpt")
    assert found == exit_code
    assert document["kind"] == "error"
    assert document["error"]["exit_code"] == exit_code
    assert document["error"]["message"] == "it failed on rank 3."


def test_an_answer_of_another_kind(cli: Cli, serve: Serve) -> None:
    serve({ListRequest: Ack()})
    code, _, err = cli("list")
    assert code == 1
    assert "reply to ListRequest from the daemon: expected ListReply, got Ack" in err


@pytest.mark.parametrize(
    "arguments",
    [("status",), ("list",), ("show", "1"), ("verify", "--job", "j"), ("restore", "--job", "j"), ("gc",)],
)
def test_no_daemon(cli: Cli, arguments: tuple[str, ...]) -> None:
    code, out, err = cli(*arguments)
    assert (code, out) == (6, "")
    assert str(cli.dirs.socket) in err
    assert "baftd start" in err
    code, document = cli.json(*arguments)
    assert (code, document["error"]["code"]) == (6, "unreachable")


def test_stop_of_nothing(cli: Cli) -> None:
    assert cli("stop")[:2] == (0, f"baftd is not running in {cli.dirs.run}.\n")


def test_stop_of_a_daemon_that_goes_on(cli: Cli, serve: Serve) -> None:
    serve({StatusRequest: STATUS, StopRequest: Ack()})
    code, _, err = cli("stop", "--timeout", "100 ms")
    assert code == 75
    assert "is still running" in err


def test_start_of_a_running_daemon(cli: Cli, serve: Serve, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("BAFTD_SHM_DIR", "/dev/shm")
    monkeypatch.setenv("BAFTD_DURABLE_DIR", "/ckpt")
    serve({StatusRequest: STATUS})
    assert cli("start")[:2] == (0, "baftd is already running on node-a (pid 4321).\n")
    assert cli("start", "--durable-dir", "/ckpt")[::2] == (0, "")
    code, _, err = cli("start", "--durable-dir", "/ckpt", "--listen", "127.0.0.1:7411")
    assert code == 0
    assert "ignored --listen: a running daemon keeps its settings" in err
    code, _, err = cli("start", "--durable-dir", "/other")
    assert code == 5
    assert "durable_dir=/ckpt (requested: /other)" in err


def test_start_of_a_running_daemon_that_asks_another_redis(
    cli: Cli, serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("BAFTD_SHM_DIR", "/dev/shm")
    monkeypatch.setenv("BAFTD_DURABLE_DIR", "/ckpt")
    server = serve({StatusRequest: STATUS})
    code, _, err = cli("start", "--redis", "redis://user:secret@host:6379")
    assert code == 5
    assert "redis=off (requested: redis://host:6379)" in err
    server.answers[StatusRequest] = [msgspec.structs.replace(STATUS, coordinator="redis://host:6379")]
    assert cli("start", "--redis", "redis://user:secret@host:6379")[0] == 0


def test_start_says_when_redis_does_not_answer(capsys: pytest.CaptureFixture[str]) -> None:
    startup._warn_if_redis_unreachable(STATUS)
    assert capsys.readouterr().err == ""
    away = msgspec.structs.replace(STATUS, coordinator="redis://host:6379", coordinator_away=1.0)
    startup._warn_if_redis_unreachable(msgspec.structs.replace(away, coordinator_why="refused"))
    assert (
        "redis://host:6379 is unavailable (refused). Running jobs continue, but no job can start"
        in capsys.readouterr().err
    )


def test_start_says_when_the_durable_directory_cannot_be_used(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = Settings(durable_dir=tmp_path)
    startup._check_durable_tier(settings)
    assert capsys.readouterr().err == ""
    monkeypatch.setattr(os, "access", lambda *_: False)
    for directory in (Path("/proc/sys"), tmp_path / "not" / "there"):
        startup._check_durable_tier(replace(settings, durable_dir=directory))
        stderr = capsys.readouterr().err
        assert str(directory) in stderr
        assert "stay in memory" in stderr


def test_config_show(cli: Cli, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("BAFTD_NODE")
    (cli.dirs.base / "baftd.toml").write_text('node = "here"\n')
    code, out, _ = cli("config", "show", "--origin", "--slots", "6")
    assert code == 0
    lines = [line.split() for line in out.splitlines()]
    assert ["node", "here", "./baftd.toml:1"] in lines
    assert ["slots", "6", "--slots"] in lines
    assert ["run_dir", str(cli.dirs.run), "BAFTD_RUN_DIR"] in lines
    assert "time between durable checkpoints" in cli("config", "show")[1]
    rows = {row["name"]: row for row in cli.json("config", "show")[1]["settings"]}
    assert rows["node"]["origin"] == "./baftd.toml:1"
    assert rows["durable_every"] == {
        "name": "durable_every",
        "value": "10 min",
        "origin": "default",
        "default": "10 min",
        "kind": "interval",
        "variable": "BAFTD_DURABLE_EVERY",
        "flag": "--durable-every",
        "reader": "daemon",
        "help": "steps or time between durable checkpoints",
    }
    (cli.dirs.base / "baftd.toml").write_text('\ndurable_evry = "1 min"\n')
    code, _, err = cli("config", "show")
    assert code == 2
    assert "./baftd.toml:2" in err
    assert "durable_every" in err


def test_version(cli: Cli) -> None:
    assert cli("version")[1].startswith(f"baftd {__version__} ")
    assert cli("--version")[1] == f"baftd {__version__}\n"
    assert cli.json("version")[1]["baftd"] == __version__


def test_mistakes_in_arguments(cli: Cli) -> None:
    for arguments, words in (
        (("stauts",), ["'stauts'", "'status'"]),
        (("xyz",), ["'xyz'", "start, restore"]),
        (("list", "--jbo", "x"), ["--jbo"]),
        (("list", "--job", "../x"), ["../x"]),
        (("show",), ["STEP"]),
        (("show", "-3"), ["3"]),
        (("show", "1.5"), ["1.5"]),
        (("stop", "--timeout", "10"), ["no unit"]),
        ((), ["SUBCOMMAND"]),
        (("config",), ["ACTION"]),
    ):
        code, out, err = cli(*arguments)
        assert code == 2
        assert out == ""
        assert err.startswith("baftd: ")
        assert ".. `" not in err, "one full stop ends a sentence"
        for word in words:
            assert word in err


def test_every_verb_has_help(cli: Cli) -> None:
    from baftd.cli.main import VERBS

    for verb in VERBS:
        code, out, _ = cli(verb, "--help")
        assert code == 0
        assert f"usage: baftd {verb}" in out


def test_a_reader_that_goes_away(run_dirs: RunDirs) -> None:
    command = [sys.executable, "-m", "baftd.cli.main", "config", "show"]
    with subprocess.Popen(command, env=run_dirs.environ(), stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        assert process.stdout is not None
        assert process.stderr is not None
        process.stdout.close()
        assert process.wait(30) == 1
        assert process.stderr.read() == b""
