"""A command that fails or is interrupted changes nothing, or says what it has changed."""

import os
import signal
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from baftd.checkpoint.model.ids import CheckpointId
from baftd.cli.common.progress_display import ProgressLine
from baftd.daemon.service import ServiceHooks
from baftd.errors import Degraded, Unreachable
from baftd.formats.mindspore_safetensors import render_header
from baftd.storage.base.paths import WriterIdentity
from baftd.storage.base.tags import PIN, Tag
from baftd.storage.filesystem.tier import DirectoryTier
from baftd.wire.client import Connection
from baftd.wire.messages import ForkRequest, GcRequest, PinRequest, RemoveRequest, UnpinRequest, VerifyRequest
from baftd.wire.messages.roster import RosterRequest
from scripts.harness.daemon import Daemon
from tests.support.images import make_slot, token
from tests.support.own_daemon import own_daemon
from tests.support.torch_saved import WEIGHT, save_sharded_job

SIGNAL_WHILE_WRITING = """
import os, sys
from baftd.cli.common.progress_display import ProgressLine
from baftd.cli.main import main

number = int(sys.argv.pop())
ProgressLine.show = lambda self, what, *args, **kwargs: what == "writing" and os.kill(os.getpid(), number)
sys.exit(main())
"""
DATA_FILE = Path("saved/__0_0.distcp")


@pytest.fixture
def tier(cli, monkeypatch):
    """Return a tier with the job "gpt", which is also exported to "saved"."""
    monkeypatch.setenv("BAFTD_DURABLE_DIR", str(cli.dirs.durable))
    save_sharded_job(cli.dirs)
    assert run(cli, "export --job gpt --to saved --format dcp")[0] == 0
    return DirectoryTier(cli.dirs.durable, node="n0")


def run(cli, command):
    code, out, err = cli(*command.split())
    return code, out + err


def run_until_signal(command, number):
    arguments = [sys.executable, "-c", SIGNAL_WHILE_WRITING, *command.split(), str(int(number))]
    result = subprocess.run(arguments, capture_output=True, text=True, timeout=120, check=False)
    assert result.returncode == -number, result.stderr
    return result.stderr


def during(monkeypatch, phase, action):
    monkeypatch.setattr(ProgressLine, "show", lambda self, what, *args, **kwargs: what == phase and action())


def interrupt(*args):
    raise KeyboardInterrupt


def all_files():
    return sorted(Path().rglob("*"))


def damage_optimizer_state():
    DATA_FILE.write_bytes(DATA_FILE.read_bytes().replace((-WEIGHT).tobytes(), WEIGHT.tobytes()))


@pytest.mark.parametrize("command", ["export --job gpt --to new/out", "import saved --job new"])
def test_a_terminated_command_leaves_nothing(tier, command):
    before = all_files()
    assert f"interrupted. Nothing was {command.split()[0]}ed." in run_until_signal(command, signal.SIGTERM)
    assert all_files() == before


@pytest.mark.full
def test_the_next_run_clears_or_names_what_sigkill_has_left(cli, tier):
    export, import_ = "export --job gpt --to exports/out", "import saved --job new"
    run_until_signal(export, signal.SIGKILL)
    assert os.listdir("exports")
    assert (run(cli, export)[0], os.listdir("exports")) == (0, ["out"])
    run_until_signal(import_, signal.SIGKILL)
    removal = "rm --job new --step 8 --epoch 1"
    assert removal in run(cli, import_)[1]
    with Daemon(cli.dirs, durable_dir=tier.root):
        assert run(cli, f"{removal} --yes")[0] == 0
    assert [found.state for found in tier.list("new")] == ["complete"]


def test_exports_that_may_be_running_elsewhere_are_named_and_kept(cli, tier):
    writer = WriterIdentity.for_node(os.uname().nodename)
    live = writer.temporary("out")
    container = replace(writer, machine="0" * 8).temporary("out")
    unknown = [container, WriterIdentity.for_node("login-2").temporary("out"), ".baftd-export-abc"]
    for name in (live, *unknown):
        os.mkdir(name)
    code, text = run(cli, "export --job gpt --to out")
    assert code == 0
    assert all(map(os.path.isdir, (live, *unknown)))
    assert [name for name in (live, *unknown) if name in text] == unknown


def test_a_damaged_source_does_not_fence_the_job(cli, tier):
    damage_optimizer_state()
    before = all_files()
    code, text = run(cli, "import saved --job gpt --step 9")
    assert (code, "CRC" in text, all_files()) == (4, True, before)


def test_a_source_that_changes_between_the_passes_is_refused(cli, tier, monkeypatch):
    during(monkeypatch, "writing", damage_optimizer_state)
    code, text = run(cli, "import saved --job new")
    assert (code, "its source has changed" in text, tier.jobs()) == (4, True, ["gpt"])


def test_an_import_yields_to_a_job_that_has_started_meanwhile(cli, tier, monkeypatch):
    during(monkeypatch, "reading", lambda: tier.open_epoch("new", token(1)))
    assert run(cli, "import saved --job new")[0] == 75
    assert (tier.newest_token("new"), tier.list("new")) == (token(1), [])


def test_an_interrupted_import_into_an_existing_job_reports_its_fence(cli, tier, monkeypatch):
    before = tier.list("gpt")
    during(monkeypatch, "writing", interrupt)
    code, text = run(cli, "import saved --job gpt --step 9")
    assert (code, "can no longer write" in text, tier.list("gpt")) == (130, True, before)


@pytest.mark.parametrize(
    ("command", "request_type", "expected"),
    [
        ("fork --job gpt --step 8 --as new", ForkRequest, "`baftd rm --job new` undoes it"),
        ("pin 8 --job gpt", PinRequest, "`baftd unpin 8 --job gpt`"),
        ("unpin 8 --job gpt", UnpinRequest, "`baftd pin` undoes it"),
        ("rm --job gpt --yes", RemoveRequest, "continues removing job gpt. This cannot be undone"),
        ("rm --job gpt", RemoveRequest, "Nothing was removed"),
        ("gc", GcRequest, "continues freeing memory"),
        ("gc --dry-run", GcRequest, "interrupted.\n"),
        ("verify --job gpt", VerifyRequest, "quarantines"),
        ("drain n1", RosterRequest, "`baftd readmit n1`"),
        ("cancel --job gpt", RosterRequest, "was not sent"),
    ],
)
def test_an_interrupted_request_says_what_the_daemon_does(cli, serve, monkeypatch, command, request_type, expected):
    serve({request_type: []})
    monkeypatch.setattr("baftd.wire.client._SLOW_REPLY", 0)
    monkeypatch.setattr(Connection, "_receive", interrupt)
    code, text = run(cli, command)
    assert (code, expected in text) == (130, True), text


def test_a_result_is_unknown_only_if_the_request_was_sent(cli, serve, monkeypatch):
    def disconnect(*args):
        raise Unreachable("the daemon has disconnected.")

    assert "unknown" not in run(cli, "pin 8 --job gpt")[1]
    serve({PinRequest: []})
    monkeypatch.setattr("baftd.wire.client._SLOW_REPLY", 0)
    monkeypatch.setattr(Connection, "_receive", disconnect)
    assert "The result of pinning step 8 of job gpt is unknown" in run(cli, "pin 8 --job gpt")[1]


@pytest.mark.slow
def test_the_leftovers_of_a_killed_fork_are_named_with_commands_that_work(cli, tier):
    tier.put_tag("gpt", Tag(PIN, "temporary=0badf00d", CheckpointId(1, 8), 1.0, ""))
    make_slot(cli.dirs.base, job="new", world=2).write(tier, "new")
    fork = "fork --job gpt --step 8 --as new"
    unpin = "unpin --job gpt --label temporary=0badf00d"
    with Daemon(cli.dirs, durable_dir=tier.root):
        assert unpin in run(cli, "gc")[1]
        refusal = run(cli, fork)[1]
        assert unpin in refusal
        assert "`baftd rm --job new`" in refusal
        assert [run(cli, command)[0] for command in (unpin, "rm --job new --yes", fork)] == [0, 0, 0]
        assert "baftd rm" not in run(cli, fork)[1]


def test_a_removal_that_fails_halfway_says_so(cli, tier, monkeypatch):
    def fail(self, job):
        raise Degraded("the file server has failed.")

    with own_daemon(cli.dirs.settings(durable_dir=tier.root), ServiceHooks()):
        with monkeypatch.context() as patch:
            patch.setattr(DirectoryTier, "delete_job", fail)
            assert "The removal has begun" in run(cli, "rm --job gpt --yes")[1]
        assert (run(cli, "rm --job gpt --yes")[0], tier.jobs()) == (0, [])


@pytest.mark.full
def test_a_terminated_import_aborts_its_upload(cli, object_server):
    nbytes = 160 << 20
    with open("net.safetensors", "wb") as file:
        file.truncate(file.write(render_header([("w", "UInt8", (nbytes,), nbytes)])) + nbytes)
    url = object_server.fresh_url()
    store = f"--durable-url {url} --durable-endpoint {object_server.endpoint}"
    text = run_until_signal(f"import net.safetensors --job new --step 1 {store}", signal.SIGTERM)
    assert text == "baftd: interrupted. Nothing was imported.\n"
    assert (object_server.names(url), object_server.uploads(url)) == ([], 0)
