"""Test the subcommands with an object store as the durable tier."""

from __future__ import annotations

import subprocess
import sys

import pytest

from baftd.cli.doctor import durable_tier
from baftd.storage.objectstore import multipart_gc
from baftd.storage.objectstore.tier import ObjectTier
from scripts.harness.daemon import ROOT, Daemon, RunDirs
from scripts.harness.numpy_trainer import TrainerProcess
from scripts.harness.redis_server import free_port
from scripts.harness.zygote import Zygote
from tests.support.cli import Cli
from tests.support.images import make_slot, save
from tests.support.object_server import KEYS, ObjectServer


@pytest.fixture
def url(cli: Cli, object_server: ObjectServer, monkeypatch: pytest.MonkeyPatch) -> str:
    """Of a fresh prefix, which the command line's settings name."""
    found = object_server.fresh_url()
    cli.dirs.more.update(durable_url=found, durable_endpoint=object_server.endpoint)
    monkeypatch.setenv("BAFTD_DURABLE_URL", found)
    monkeypatch.setenv("BAFTD_DURABLE_ENDPOINT", object_server.endpoint)
    return found


@pytest.mark.slow
def test_what_a_daemon_shows_and_removes(cli: Cli, url: str, object_server: ObjectServer, node_zygote: Zygote) -> None:
    tier = ObjectTier(url, node="node-a", endpoint=object_server.endpoint)
    slots = [make_slot(cli.dirs.shm, rank=rank, world=2) for rank in (0, 1)]
    save(tier, slots)
    with Daemon(cli.dirs, zygote=node_zygote) as daemon:
        assert f"durable tier in {url}" in cli("status")[1]
        code, listed = cli.json("list", "--job", "gpt")
        assert (code, [(row["step"], row["tiers"]) for row in listed["rows"]]) == (0, [(8, ["durable"])])
        code, out, _ = cli("verify", "--job", "gpt")
        assert (code, out.count("bytes verified")) == (0, 2)
        object_server.put(url, "gpt/step-8.e1/rank-00001.safetensors", b"x" * slots[1].length)
        code, out, _ = cli("verify", "--job", "gpt")
        assert (code, "chunk 0 of" in out) == (4, True)
        make_slot(cli.dirs.shm, step=9, world=2).write(tier, "gpt")
        tier.open_epoch("gpt", make_slot(cli.dirs.shm, step=1).token.__class__(2, "2" * 32))
        code, out, _ = cli("gc")
        assert (code, f"{url}/gpt/step-9.e1: " in out) == (0, True)
        assert not [name for name in object_server.names(url) if "step-9" in name]
        assert KEYS["AWS_SECRET_ACCESS_KEY"] not in daemon.log + cli("config", "show")[1]


def test_export_fetches_the_shards(cli: Cli, url: str, object_server: ObjectServer) -> None:
    tier = ObjectTier(url, node="node-a", endpoint=object_server.endpoint)
    save(tier, [make_slot(cli.dirs.shm, rank=rank, world=2) for rank in (0, 1)])
    code, found = cli.json("restore", "--job", "gpt", "--to", "out")
    assert (code, found["step"]) == (0, 8)
    assert found["tensors"] > 0
    assert [path.name for path in cli.dirs.base.iterdir() if "export" in path.name] == []
    code, _, err = cli("restore", "--job", "none", "--to", "other")
    assert (code, f"{url} has no checkpoints of job none" in err) == (3, True)


@pytest.mark.full
def test_the_doctor_tries_the_store(
    cli: Cli, url: str, object_server: ObjectServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = cli.dirs.settings()
    found = durable_tier.check_durable_tier(settings)
    assert (found.state, "create and delete are allowed" in found.text) == ("ok", True)
    assert found.advice == ""
    with monkeypatch.context() as role:
        role.setattr(multipart_gc, "find_keys", lambda: None)
        cleanup = durable_tier.check_upload_cleanup(settings)
    assert (cleanup is not None and "AbortIncompleteMultipartUpload" in cleanup.advice) == (
        object_server.scheme == "s3"
    )
    assert object_server.names(url) == []
    found = durable_tier.check_durable_tier(cli.dirs.settings(durable_url=f"{object_server.scheme}://no-such-bucket/x"))
    assert (found.state, "the bucket does not exist" in found.text) == ("fail", True)


PROGRAM = """
import contextlib, os, sys
import baftd, baftd.cli.main, baftd.daemon.service
with contextlib.suppress(SystemExit):
    baftd.cli.main.main(["--help"])
assert not [name for name in sys.modules if "obstore" in name]
from baftd.storage.objectstore.tier import ObjectTier
ObjectTier(f"file://{os.environ['HERE']}/store", node="n0").jobs()
tasks = [open(f"/proc/self/task/{task}/stat").read() for task in os.listdir("/proc/self/task")]
nice = [int(task.rpartition(")")[2].split()[16]) for task in tasks if "tokio" in task]
assert nice and min(nice) >= 10, tasks
os._exit(0)  # as the command ends: see `baftd.cli.main`
"""


@pytest.mark.full
def test_the_library_is_imported_where_it_is_needed_and_yields_to_training(cli: Cli) -> None:
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM],
        env={**cli.dirs.environ(), "HERE": str(cli.dirs.base)},
        cwd=ROOT,
        capture_output=True,
        timeout=30,
        check=False,
    )
    assert done.returncode == 0, done.stderr


@pytest.mark.full
def test_a_command_that_asked_the_store_ends_as_it_should(url: str) -> None:
    """The library's threads may still be about to return into an interpreter that has ended."""
    program = (
        "import sys; from baftd.cli import main; from baftd.cli.doctor import durable_tier\n"
        "from baftd.settings import load_settings\n"
        "main._run = lambda arguments: 7 * (durable_tier.check_store(load_settings()).state == 'ok')\n"
        "print('said'); sys.exit(main.main())"
    )
    for _ in range(6):
        done = subprocess.run([sys.executable, "-c", program], cwd=ROOT, capture_output=True, text=True, timeout=30)
        assert (done.returncode, done.stdout, done.stderr) == (7, "said\n", "")


def train_in_memory(dirs: RunDirs) -> None:
    """Finish a job although the store is unusable. It exits with 5, because its last step is not durable."""
    accepted = {"BAFTD_ACCEPT": "durable_unusable"}
    with TrainerProcess(dirs, job="numpy-job", steps=3, fresh=True, environ=accepted) as trainer:
        assert (trainer.wait(), trainer.events[-1]["event"]) == (5, "finished"), trainer.events


@pytest.mark.full
def test_a_store_that_refuses_hides_nothing_in_memory(
    cli: Cli, object_server: ObjectServer, node_zygote: Zygote
) -> None:
    cli.dirs.more.update(
        durable_url=f"{object_server.scheme}://no-such-bucket/ckpt", durable_endpoint=object_server.endpoint
    )
    with Daemon(cli.dirs, zygote=node_zygote) as daemon:
        train_in_memory(daemon.dirs)
        code, out, err = cli("list")
        assert (code, "memory" in out) == (5, True)
        assert "only in-memory checkpoints are listed: " in err
        assert "the bucket does not exist" in err
        code, out, err = cli("show", "3")
        assert (code, "memory   rank 0 on " in out, "the bucket does not exist" in err) == (0, True, True)


@pytest.mark.slow
def test_a_store_that_is_away_is_no_reason_to_begin_again(
    cli: Cli, url: str, object_server: ObjectServer, node_zygote: Zygote
) -> None:
    """The job's only checkpoint lies there."""
    job = [sys.executable, str(ROOT / "scripts/examples/numpy_job.py")]
    with Daemon(cli.dirs, zygote=node_zygote) as daemon:
        done = subprocess.run([*job, "3"], env=daemon.environ(), capture_output=True, text=True, timeout=60)
        assert done.returncode == 0, done.stderr
        cli.dirs.more["durable_endpoint"] = f"http://127.0.0.1:{free_port()}"
        daemon.restart()
        code, _, err = cli("restore", "--job", "numpy-job", "--dry-run")
        assert code == 3
        assert "The durable tier could not be read: " in err
        done = subprocess.run([*job, "9"], env=daemon.environ(), capture_output=True, text=True, timeout=60)
        assert "resume(fresh=True) would abandon the checkpoints stored there" in done.stderr
        assert done.returncode != 0
        cli.dirs.more["durable_endpoint"] = object_server.endpoint
        daemon.restart()
        done = subprocess.run([*job, "4"], env=daemon.environ(), capture_output=True, text=True, timeout=60)
        assert done.stdout.startswith("step 4 "), done.stderr


@pytest.mark.full
def test_a_store_that_hangs_holds_up_no_start(cli: Cli, url: str, object_server: ObjectServer) -> None:
    """The daemon answers before anybody knows; then it is said, and what lies in memory is verified all the same."""
    with object_server.proxy() as wire:
        wire.hangs = True
        cli.dirs.more.update(durable_endpoint=wire.endpoint, durable_timeout="1 s")
        environ = cli.dirs.environ()
        start = [sys.executable, "-m", "baftd.cli.main", "start"]
        done = subprocess.run(start, env=environ, capture_output=True, text=True, timeout=60)
        assert done.returncode == 0, done.stderr
        assert f"the durable tier in {url} cannot be used (the store " in done.stderr
        assert "). Until this is fixed, checkpoints stay in memory, and a job whose only checkpoint is" in done.stderr
        job = [sys.executable, str(ROOT / "scripts/examples/numpy_job.py"), "3"]
        done = subprocess.run(job, env=environ, cwd=cli.dirs.base, capture_output=True, text=True, timeout=60)
        assert (done.returncode, "The durable tier could not be read: " in done.stderr) == (1, True)
        train_in_memory(cli.dirs)
        code, out, err = cli("verify", "--job", "numpy-job")
        assert (code, "All in-memory shards verified." in out) == (5, True)
        assert "the durable tier could not be read, so its checkpoints were not verified: " in err
        code, found = cli.json("verify", "--job", "numpy-job")
        assert (code, found["ok"], f"{url}/numpy-job: " in found["durable_problem"]) == (5, True, True)
        code, _, err = cli("verify", "--job", "unheard-of")
        assert (code, "has no data in memory, and the durable tier could not be read: " in err) == (5, True)
        assert cli("stop")[0] == 0
    log = (cli.dirs.run / "baftd.log").read_text()
    assert 0 < log.index("event=started") < log.index("event=durable_unreadable")
