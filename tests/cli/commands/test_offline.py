"""`list`, `show`, `verify` and export read the durable tier without a daemon, and agree with the daemon."""

import json
import os
import shutil
import subprocess
import sys
import threading
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

from baft_client import attach_arrays
from baftd.storage.base.tags import PIN, Tag
from baftd.storage.filesystem.tier import DirectoryTier
from baftd.storage.objectstore.tier import ObjectTier
from scripts.harness.cluster import Cluster
from scripts.harness.daemon import Daemon, wait_until
from tests.compat import archive
from tests.compat.node import SCENARIOS
from tests.compat.release import V010
from tests.support.deployment import Deployment, deploy
from tests.support.images import make_slot, save

GOLDEN = V010.golden
INCREMENTAL = GOLDEN.parent / "incremental-2" / "sparse.tar.xz"


def write_steps(tier, dirs, *steps):
    for step in steps:
        save(tier, [make_slot(dirs.shm, step=step, rank=rank, world=2) for rank in (0, 1)])
    return tier


@pytest.fixture
def tier(cli):
    """Steps 4 and 8 of job gpt."""
    return write_steps(DirectoryTier(cli.dirs.durable, node="node-a"), cli.dirs, 4, 8)


def modification_times(root):
    return {path: path.stat().st_mtime_ns for path in (root, *root.rglob("*"))}


def flip_bit(path):
    data = bytearray(Path(path).read_bytes())
    data[len(data) // 2] ^= 1
    Path(path).write_bytes(data)


def export(cli, root, *options, job="job"):
    """Export from `root`, and return the exit code and the document."""
    shutil.rmtree(cli.dirs.base / "out", ignore_errors=True)
    return cli.json("restore", "--job", job, "--to", "out", "--durable-dir", str(root), *map(str, options))


def exported_value(cli, root, *options):
    code, document = export(cli, root, *options)
    assert code == 0, document
    return load_file(document["files"][0])["weight"][0]


def assert_same_as_daemon(cli, site, *selections):
    """Compare the states, the pins and the selected checkpoints with those of the running daemon."""
    root = site.nodes[0].dirs.durable

    def agree():  # retention and divergence marks follow a commit asynchronously
        rows = cli.json("list", "--job", "job", "--durable-dir", str(root))[1]["rows"]
        offline = {(row["epoch"], row["step"]): (row["state"], row["pins"]) for row in rows if row["tiers"]}
        return offline == {key: (row["state"], row["pins"]) for key, row in site.rows().items() if row["path"]}

    wait_until(agree, "both lists are the same")
    for options in selections:
        plan = json.loads(site.cli("restore", "--dry-run", "--json", *options))
        document = export(cli, root, *options)[1]
        assert (document["epoch"], document["step"]) == (plan["epoch"], plan["step"])


# ---------------------------------------------------------------- no daemon


def test_commands_read_a_directory_without_changing_it(cli, tier):
    tier.put_tag("gpt", Tag(PIN, "best", tier.list("gpt")[1].checkpoint, 0.0))
    before = modification_times(cli.dirs.durable)
    where = ("--durable-dir", "durable")  # relative to the working directory
    code, document = cli.json("list", *where)
    assert (code, document["source"], document["degraded"]) == (0, "durable", False)
    assert [(row["step"], row["state"], row["pins"]) for row in document["rows"]] == [
        (8, "committed", []),
        (4, "committed", ["best"]),
    ]
    assert "only.on.rank.1" in cli("show", "4", "--tensors", *where)[1]
    code, out, err = cli("verify", "--job", "gpt", *where)
    assert (code, out.count("bytes verified"), err) == (0, 4, "")
    assert export(cli, "durable", "--label", "best", job="gpt")[1]["step"] == 4
    assert modification_times(cli.dirs.durable) == before
    assert not cli.dirs.run.exists() or not list(cli.dirs.run.iterdir())


def test_configured_tier_is_read_if_no_daemon_runs(cli, tier, monkeypatch):
    monkeypatch.setenv("BAFTD_DURABLE_DIR", tier.root)
    code, out, err = cli("list")
    assert (code, out.count("committed")) == (6, 2)  # as in 0.1.0, so that `baftd list || baftd start` works
    assert cli.json("list")[1]["error"]["code"] == "unreachable"
    assert "no daemon is running" in err
    code, _, err = cli("restore", "--job", "gpt", "--step", "4")
    assert code == 6
    assert "needs the daemon" in err
    monkeypatch.setenv("BAFTD_DURABLE_DIR", f"{tier.root}-missing")
    assert cli("list")[0] == 6


def test_flag_overrides_a_configured_tier_of_the_other_kind(cli, tier, monkeypatch):
    monkeypatch.setenv("BAFTD_DURABLE_URL", f"file://{cli.dirs.base}/other")
    assert len(cli.json("list", "--durable-dir", tier.root)[1]["rows"]) == 2


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("durabel", "does not exist"),
        (".", "contains no jobs"),
        ("durable/gpt", "durable and --job gpt"),
        ("durable/gpt/step-4.e1", "durable and --job gpt"),
        ("durable/gpt/step-4.e1/MANIFEST", "is not a directory"),
    ],
)
def test_wrong_directory_is_an_error(cli, tier, path, expected):
    commands = {"list": 2, "list --job gpt": 2, "show 4": 2, "verify --job gpt": 2, "restore --job gpt --to out": 3}
    for command, expected_code in commands.items():
        code, _, err = cli(*command.split(), "--durable-dir", path)
        assert (code, expected in err) == (expected_code, True), err
    assert cli("list", "--durable-url", f"file://{cli.dirs.base}/durabel")[0] == 2
    assert not Path("durabel").exists()


def test_damage_is_reported_but_not_recorded(cli):
    archive.unpack(INCREMENTAL, cli.dirs, None)
    root = cli.dirs.durable
    (job,) = (path.name for path in root.iterdir() if path.is_dir())
    before = modification_times(root)
    assert export(cli, root, job=job)[0] == cli("verify", "--job", job, "--durable-dir", str(root))[0] == 0
    assert modification_times(root) == before  # no read lease
    flip_bit(max(root.glob("*/*/*.data"), key=lambda path: path.stat().st_size))
    before = modification_times(root)
    code, out, _ = cli("verify", "--job", job, "--durable-dir", str(root))
    assert (code, "Nothing was quarantined" in out) == (4, True)
    assert export(cli, root, job=job)[0] == 4
    assert modification_times(root) == before  # no damage marker


def test_export_names_the_newer_step_that_it_skips(cli, tier):
    os.unlink(tier.list("gpt")[0].parts[1].path)
    document = export(cli, tier.root, job="gpt")[1]
    assert document["step"] == 4
    assert "Skipped step 8" in document["notes"][0]
    assert cli("verify", "--job", "gpt", "--durable-dir", tier.root)[0] == 4


@pytest.mark.parametrize(
    "name", [name for name in SCENARIOS if not SCENARIOS[name].redis and (GOLDEN / f"{name}.tar.xz").exists()]
)
def test_release_checkpoints(cli, name):
    archive.unpack(GOLDEN / f"{name}.tar.xz", cli.dirs, None)
    root = str(cli.dirs.durable)
    assert cli("verify", "--job", "golden", "--durable-dir", root)[0] == 0
    rows = cli.json("list", "--durable-dir", root)[1]["rows"]
    newest = max(row["step"] for row in rows if row["state"] == "committed")
    # The newest step of a crashed job may be only in memory.
    assert newest <= SCENARIOS[name].step if "shm" in SCENARIOS[name].parts else newest == SCENARIOS[name].step
    options = ["--weights-only"] if name == "torch" else []
    if newest < SCENARIOS[name].step:
        assert export(cli, root, job="golden")[0] == 6
        options += ["--at-most", newest]
    code, document = export(cli, root, *options, job="golden")
    assert (code, document.get("step")) == (0, newest), document


READER = """
import contextlib, io, json, os, sys
from baftd.cli.main import main

def run(out):
    commands = ["list", "show 8 --job gpt --tensors", "verify --job gpt", f"restore --job gpt --to {out}"]
    with contextlib.redirect_stdout(io.StringIO()):
        return [main([*command.split(), "--durable-dir", sys.argv[1]]) for command in commands]

run(sys.argv[2] + "/root")  # imports everything, because the other user may be unable to read the checkout
os.setgroups([]), os.setgid(54321), os.setuid(54321)
print(json.dumps(run(sys.argv[2] + "/other")))
"""


@pytest.mark.full
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root to act as another user")
def test_another_user_with_read_access(cli, tier):
    def run_commands():
        out = cli.dirs.base / "out"
        shutil.rmtree(out, ignore_errors=True)
        out.mkdir()
        out.chmod(0o777)
        done = subprocess.run(
            [sys.executable, "-c", READER, tier.root, out],
            env=cli.dirs.environ(), capture_output=True, text=True, timeout=100,
        )  # fmt: skip
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout), done.stderr

    with Daemon(cli.dirs):  # its socket and state directory are private
        cli.dirs.base.chmod(0o755)
        subprocess.run(["chmod", "-R", "o=rX", tier.root], check=True, timeout=30)
        assert run_commands() == ([0, 0, 0, 0], "")
        Path(tier.list("gpt")[0].path).chmod(0o700)
        codes, err = run_commands()
    assert codes == [5, 5, 5, 5]  # neither damage nor a reason to export an older step
    assert "read access" in err


# ---------------------------------------------------------------- concurrent deletion


@pytest.mark.parametrize("command", ["verify --job gpt", "restore --job gpt --to out"])
def test_checkpoints_deleted_after_the_listing_are_replaced(cli, tier, monkeypatch, command):
    list_checkpoints = DirectoryTier.list

    def list_then_apply_retention(self, job):
        monkeypatch.setattr(DirectoryTier, "list", list_checkpoints)
        found = self.list(job)
        write_steps(tier, cli.dirs, 12)
        for one in found:
            tier.delete(job, one.checkpoint)
        return found

    monkeypatch.setattr(DirectoryTier, "list", list_then_apply_retention)
    code, out, err = cli(*command.split(), "--durable-dir", tier.root)
    assert code == 0, err
    assert "step-12.e1" in out or "step 12" in out


@pytest.mark.full
@pytest.mark.parametrize("incremental", ["false", "true"])
def test_commands_while_retention_runs(cli, node_zygote, incremental):
    with deploy("single", node_zygote, durable_keep="1", durable_incremental=incremental) as site:
        site.train(until=1, save=[1])
        root = str(site.nodes[0].dirs.durable)
        options = {"until": 60, "save": list(range(61)), "end": "finish"}
        trainer = threading.Thread(target=site.train, kwargs=options)
        trainer.start()
        try:
            while trainer.is_alive():
                assert cli("verify", "--job", "job", "--durable-dir", root)[0] in (0, 75)
                assert cli("list", "--durable-dir", root)[0] == 0
                code, document = export(cli, root)
                assert code in (0, 75), document
                assert code or load_file(document["files"][0])["weight"][0] == document["step"]
        finally:
            trainer.join()
        site.wait_durable((2, 60))


# ---------------------------------------------------------------- agreement with the daemon


def test_rollbacks(cli, node_zygote):
    with deploy("single", node_zygote, durable_keep="9") as site:
        root = site.nodes[0].dirs.durable
        site.train(until=4, save=[2, 4])
        site.cli("pin", 4, "--label", "best")
        site.cli("restore", "--step", 2)
        assert_same_as_daemon(cli, site, (), ("--step", 4), ("--at-most", 9))
        site.train(until=4, seed=100, save=[4])
        assert exported_value(cli, root) == 104
        assert exported_value(cli, root, "--label", "best") == exported_value(cli, root, "--epoch", 1) == 4
        site.cli("restore", "--label", "best")
        assert_same_as_daemon(cli, site, (), ("--step", 4))
        (root / "job" / "TAG-lineage-current").write_text("damaged")
        assert export(cli, root)[0] == 3
        assert "select one explicitly" in cli("list", "--durable-dir", str(root))[2]
        assert exported_value(cli, root, "--step", 2) == 2


@pytest.mark.full
def test_ancestor_epoch_without_manifests(cli, node_zygote):
    with deploy("single", node_zygote, durable_keep="9") as site:
        site.train(until=2, save=[2])
        site.train(until=4, save=[4])
        site.train(until=6, save=[6])
        site.cli("rm", "--step", 4, "--yes")
        assert_same_as_daemon(cli, site, (), ("--at-most", 5))


@pytest.mark.slow
def test_divergence_and_fresh_start(cli, node_zygote):
    with deploy("single", node_zygote, durable_keep="9") as site:
        root = site.nodes[0].dirs.durable
        site.train(until=6, save=[2, 6], poison=(0, 3, 99, "nan", None))
        assert_same_as_daemon(cli, site, ("--step", 6))
        assert exported_value(cli, root) == 2
        site.train(fresh=True)
        code, document = export(cli, root)
        assert (code, "abandoned" in document["error"]["message"]) == (3, True)


@pytest.mark.slow
def test_disk_with_only_some_shards(cli, node_zygote):
    with deploy("own_disks", node_zygote) as site:
        site.train(until=4, save=[2, 4], end="finish")
        roots = [node.dirs.durable for node in site.nodes]
        (row, *_) = cli.json("list", "--durable-dir", str(roots[0]))[1]["rows"]
        assert (row["step"], row["state"], row["parts"], row["world"]) == (4, "committed", 1, 2)
        assert "rank 1, on node-b" in row["reason"]
        code, document = cli.json("verify", "--job", "job", "--durable-dir", str(roots[0]))
        assert (code, document["elsewhere"]) == (0, ["the durable directory of node-b"])
        for step, expected in ((2, 2), (4, 0)):  # an older step that is whole here is not exported instead
            (directory,) = roots[1].glob(f"job/step-{step}.*")
            shutil.copytree(directory, roots[0] / "job" / directory.name, dirs_exist_ok=True)
            code, document = export(cli, roots[0])
            assert code == expected, document
        assert document["step"] == 4


# ---------------------------------------------------------------- with a daemon


@pytest.mark.full
def test_flag_selects_between_the_daemon_and_another_directory(tier, node_zygote):
    with deploy("single", node_zygote) as site:
        site.train(until=3, save=[2])
        other = json.loads(site.cli("list", "--json", "--durable-dir", tier.root, job=None))
        assert (other["source"], {row["job"] for row in other["rows"]}) == ("durable", {"gpt"})
        assert json.loads(site.cli("list", "--json", "--durable-dir", "durable"))["source"] == "daemon"
        assert "step 8" in site.cli("restore", "--to", "out", "--durable-dir", tier.root, job="gpt")
        assert "is ignored without --to" in site.cli("restore", "--dry-run", "--durable-dir", tier.root)
        site.nodes[0].daemon.kill()
        assert "degraded" in site.cli("list", code=6)
        site.nodes[0].dirs.socket.unlink(missing_ok=True)
        assert "degraded" in site.cli("list", code=6)  # its slots may hold a newer step


@pytest.mark.slow
def test_export_refuses_an_older_step_than_memory_holds(cli, daemon, monkeypatch):
    weights = np.zeros(4)
    with closing(attach_arrays("job", {"w": weights}, settings=daemon.dirs.settings())) as ckpt:
        ckpt.resume()
        for step in (1, 2, 3):
            ckpt.step()
            ckpt.save(durable=step == 1)
        daemon.kill()
    command = ("export", "--job", "job", "--durable-dir", str(daemon.dirs.durable), "--to")
    code, _, err = cli(*command, "newest")
    assert (code, "holds step 3" in err, "pass --step 1" in err) == (6, True, True), err
    assert not Path("newest").exists()
    assert cli(*command, "named", "--step", "1")[0] == cli(*command, "limited", "--at-most", "1")[0] == 0
    monkeypatch.setenv("BAFTD_DURABLE_DIR", str(daemon.dirs.durable))
    assert cli("restore", "--job", "job", "--to", "newest")[0] == 6


@pytest.mark.full
def test_commands_are_degraded_while_redis_is_down(cli, node_zygote):
    with Cluster(1, zygote=node_zygote) as cluster:
        site = Deployment(list(cluster.nodes.values()))
        site.train(until=2, save=[2])
        cluster.redis.kill()
        daemon = ("--job", "job", "--run-dir", str(site.nodes[0].dirs.run))  # this shell has no durable setting
        code, _, err = cli("export", "--to", "out", *daemon)
        assert (code, "pass --step 2" in err) == (5, True), err
        for command, expected in (("list", 5), ("show 2", 5), ("verify", 5), ("restore --to out --step 2", 0)):
            code, document = cli.json(*command.split(), *daemon)
            assert (code, document["source"], document["degraded"]) == (expected, "durable", True), document
            assert "coordinator" in document["degraded_reason"]
        code, out, err = cli("list", *daemon)
        assert (code, "committed" in out, "degraded" in err) == (5, True, True)
        assert cli("show", "3", *daemon)[0] == cli("verify", "3", *daemon)[0] == 5
        code, _, err = cli("restore", "--step", "2", *daemon)
        assert (code, "needs the daemon" in err) == (6, True)
        flip_bit(next(Path(cli.json("list", *daemon)[1]["rows"][0]["path"]).glob("*.safetensors")))
        assert cli("verify", *daemon)[0] == 4


@pytest.mark.full
def test_object_store(cli, object_server):
    url = object_server.fresh_url()
    write_steps(ObjectTier(url, node="node-a", endpoint=object_server.endpoint), cli.dirs, 4, 8)
    before = object_server.names(url)
    where = ("--durable-endpoint", object_server.endpoint, "--durable-url", url)
    assert [row["step"] for row in cli.json("list", *where)[1]["rows"]] == [8, 4]
    assert "only.on.rank.1" in cli("show", "4", "--tensors", *where)[1]
    assert cli("verify", "--job", "gpt", *where)[0] == 0
    assert cli.json("restore", "--job", "gpt", "--at-most", "7", "--to", "out", *where)[1]["step"] == 4
    assert object_server.names(url) == before
    code, _, err = cli("list", *where[:3], f"{url}-typo")
    assert (code, "there are no jobs under" in err) == (2, True)


@pytest.mark.full
def test_daemon_supplies_the_endpoint_of_its_object_store(cli, object_server, node_zygote, monkeypatch):
    url = object_server.fresh_url()
    write_steps(ObjectTier(url, node="node-a", endpoint=object_server.endpoint), cli.dirs, 4)
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"{object_server.endpoint}/wrong")  # used if the daemon's is not
    settings = {"durable_url": url, "durable_endpoint": object_server.endpoint}
    with Cluster(1, zygote=node_zygote, **settings) as cluster:
        daemon = ("--job", "gpt", "--run-dir", str(cluster["node-a"].dirs.run))
        assert "only.on.rank.1" in cli("show", "4", "--tensors", *daemon)[1]
        assert cli("restore", "--to", "out", *daemon)[0] == 0
        cluster.redis.kill()
        code, out, _ = cli("show", "4", "--tensors", *daemon)
        assert (code, "only.on.rank.1" in out) == (5, True)
