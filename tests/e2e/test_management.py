"""`baftd pin`, `unpin`, `fork` and `rm` against real daemons, for every layout of the durable tier."""

from __future__ import annotations

import io
import json
import re
import shutil
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from baftd.storage.filesystem.store_id import STORE_ID_FILE
from baftd.wire.messages import PinReply, PinRequest
from scripts.harness.cluster import Attempt, Cluster
from scripts.harness.daemon import look_for, wait_until
from scripts.harness.zygote import Zygote
from tests.support.cli import Cli
from tests.support.deployment import deploy
from tests.support.object_server import ObjectServer

pytestmark = pytest.mark.slow

every_layout = pytest.mark.parametrize("site", ["directory", "s3", "shared", "own disks"], indirect=True)


class Site:
    """A cluster that runs one rank per node. `Start` compares every resumed state with an uninterrupted run."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.nodes = list(cluster.nodes.values())

    def launch(self, steps: int, **options: Any) -> Attempt:
        return self.cluster.launch(list(self.cluster.nodes), steps=steps, **options)

    def train(self, steps: int, **options: Any) -> int:
        """Train to `steps`, which becomes durable. Return the step that the run resumed from."""
        return self.launch(steps, **options).finish()

    def pause_at(self, step: int) -> Attempt:
        """Train to `step` and keep the ranks alive, with that step only in memory."""
        start = self.launch(step + 5, skip_at=step + 1, stuck_at=step + 1)
        for rank in start.ranks:
            rank.wait_for("stuck")
        wait_until(lambda: self.cluster.committed("node-a") == step, f"step {step} is committed")
        return start

    def run(self, command: str) -> dict[str, Any]:
        answer = self.nodes[-1].baftd(*command.split(), "--json")
        assert answer.code == 0, answer.output
        return dict(json.loads(answer.output))

    def refuse(self, command: str, code: int = 2) -> str:
        answer = self.nodes[-1].baftd(*command.split())
        assert answer.code == code, answer.output
        return answer.output

    def steps(self, job: str = "job", tier: str | None = "durable") -> list[int]:
        return sorted(row["step"] for row in self.run(f"list --job {job}")["rows"] if tier in (None, *row["tiers"]))

    def wait_for_steps(self, *steps: int) -> None:
        wait_until(lambda: self.steps() == list(steps), lambda: f"durable steps {steps}, not {self.steps()}")

    @property
    def disks(self) -> list[Path]:
        return [self.cluster.durable] if self.cluster.durable else [node.dirs.durable for node in self.nodes]


@pytest.fixture(scope="module", autouse=True)
def _start_object_server(object_process: ObjectServer) -> None:
    """Start the shared server before the leak check counts processes."""


@pytest.fixture
def site(request: pytest.FixtureRequest, node_zygote: Zygote, object_server: ObjectServer) -> Iterator[Site]:
    layouts: dict[str, dict[str, Any]] = {
        "directory": {"nodes": 1, "redis": ""},
        "s3": {
            "nodes": 1,
            "redis": "",
            "durable_url": object_server.fresh_url(),
            "durable_endpoint": object_server.endpoint,
        },
        "shared": {"nodes": 2, "node_lease": "3 s"},
        "own disks": {"nodes": 2, "node_lease": "3 s", "shared": False},
        "parity": {"nodes": 3, "node_lease": "3 s", "redundancy": "parity"},
    }
    layout = layouts[getattr(request, "param", "directory")]
    with Cluster(zygote=node_zygote, durable_every="1 h", durable_keep="2", **layout) as cluster:
        yield Site(cluster)
        assert not any(node.daemon.status().counters["internal_errors"] for node in cluster.nodes.values())


@pytest.mark.smoke
@every_layout
@pytest.mark.sample(1)
def test_pin_fork_and_remove(site: Site) -> None:
    running = site.pause_at(2)
    assert site.steps() == []
    with ThreadPoolExecutor(4) as pool:
        replies = pool.map(lambda node: node.daemon.request(PinRequest("job", 2, label="best")), site.nodes * 2)
        assert all(isinstance(reply, PinReply) for reply in replies)
    assert "is running" in site.refuse("rm --job job --yes --force", 75)
    assert "is running" in site.refuse("rm --job job --step 2 --yes --force", 75)
    running.kill()
    site.train(4, save_at=3)
    site.train(5)
    site.wait_for_steps(2, 4, 5)
    assert "pinned step 2 (best)" in site.refuse("rm --job job --yes")

    site.run("fork --job job --step 2 --as branch")
    assert "already exists" in site.refuse("fork --job job --step 4 --as branch")
    assert site.run("pin 4 --job job --label best")["previous_step"] == 2
    assert site.run("rm --job job --step 5 --dry-run")["resume_step"] == 4
    assert site.steps() == [2, 4, 5]
    site.run("rm --job job --step 5 --yes")
    assert site.train(7, save_at=6) == 4
    site.wait_for_steps(4, 6, 7)

    assert [pin["name"] for pin in site.run("unpin 4 --job job")["pins"]] == ["best"]
    site.pause_at(9).kill()
    assert site.run("rm --job job --yes")["whole_job"]
    assert {row["job"] for row in site.run("list")["rows"]} == {"branch"}
    places = [*site.disks, *(path for node in site.nodes for path in (node.dirs.state, node.dirs.shm))]
    assert not any(look_for(place, "job") for place in places)
    assert site.train(1) == 0
    assert site.train(4, job="branch") == 2


@pytest.mark.parametrize("site", ["directory", "own disks", "parity"], indirect=True)
@pytest.mark.sample(1)
def test_removing_the_newest_step_in_memory(site: Site) -> None:
    site.train(2)
    site.pause_at(5).kill()
    resume_step = site.run("rm --job job --step 5 --yes")["resume_step"]
    assert 2 <= resume_step < 5
    for node in site.nodes:
        node.daemon.restart()
    assert 5 not in site.steps(tier=None)
    assert site.train(6) == resume_step


@pytest.mark.full
@pytest.mark.parametrize("site", ["own disks"], indirect=True)
def test_offline_node_and_deduplicated_checkpoint(site: Site) -> None:
    site.train(2, save_at=1, replicas=True)
    site.run("pin 1 --job job --label best")
    site.nodes[0].daemon.terminate()
    assert "node-a" in site.refuse("pin 2 --job job --label best", 5)
    assert "node-a" in site.refuse("fork --job job --step 2 --as branch", 5)
    assert "node-a" in site.refuse("rm --job job --step 2 --yes", 75)
    site.nodes[0].daemon.start()
    assert "has pinned step 1 (best)." in site.refuse("rm --job job --yes")
    site.run("fork --job job --step 2 --as branch")
    assert site.train(3, job="branch", replicas=True) == 2


def test_pins_survive_the_state_directory_and_a_rollback(site: Site) -> None:
    (node,) = site.nodes
    site.train(4, save_at=2)
    site.run("restore --job job --step 2")
    site.run("pin 4 --job job --label first-try")
    site.train(4)
    node.die()
    shutil.rmtree(node.dirs.state)
    node.daemon.start()
    site.train(5)
    site.wait_for_steps(4, 4, 5)
    for command in ("list", "show 4"):
        assert "abandoned (pinned: first-try)" in node.baftd(*command.split()).output
    for command in ("pin 4", "fork --step 4 --as branch", "rm --step 4 --yes"):
        assert "--epoch" in site.refuse(f"{command} --job job")
    site.run("fork --job job --step 4 --epoch 1 --as branch")
    assert site.run("rm --job job --step 4 --epoch 1 --yes --force")["resume_step"] is None
    assert "no pin" in site.refuse("unpin --job job --label first-try")
    assert (site.train(6), site.train(6, job="branch")) == (5, 4)


@pytest.mark.full
def test_fork_keeps_the_divergence_mark(node_zygote: Zygote) -> None:
    with deploy("single", node_zygote) as deployment:
        deployment.train(until=5, poison=(0, 4, 99, "nan", None), end="finish")
        assert "diverged" in deployment.cli("fork", "--step", 5, "--as", "branch")
        assert deployment.rows("branch")[1, 5]["state"] == "diverged"


def test_bad_input_changes_nothing(site: Site) -> None:
    site.train(4, save_at=2)
    (shard,) = look_for(site.disks[0], "step-2.e1/*.safetensors")
    shard.write_bytes(shard.read_bytes()[::-1])
    before = contents(site.disks[0])
    for command, message in {
        "pin 3 --job job": "no checkpoint at step 3",
        "pin 4 --job typo": "no job named typo",
        "pin 4 --job job --label a/b": "not a valid pin label",
        "pin 4 --job job --epoch 0": "--epoch: '0' is not a positive integer",
        "unpin --job job": "no step",
        "unpin 4 --job job": "no pin at step 4",
        "fork --job job --step 4 --as job": "already exists",
        "rm --job typo --yes": "no job named typo",
        "rm --job job --epoch 1 --yes": "--epoch needs --step",
        "rm --job job --step 0 --yes": "no checkpoint at step 0",
        "rm --job job --json": "--yes is required",
    }.items():
        assert message in site.refuse(command)
    assert shard.name in site.refuse("fork --job job --step 2 --as branch", 4)
    assert contents(site.disks[0]) == before
    assert site.run("status")["jobs"] == []
    site.run("fork --job job --step 4 --as branch")


@pytest.mark.full
def test_rm_asks_for_confirmation(
    site: Site, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    class Terminal(io.StringIO):
        def isatty(self) -> bool:
            return True

    site.train(2)
    notes = site.disks[0] / "job/notes.txt"
    notes.write_text("mine")
    cli = Cli(site.nodes[0].dirs, capsys, monkeypatch)
    for stdin, code in ((io.StringIO("y\n"), 2), (Terminal(""), 1), (Terminal("n\n"), 1), (Terminal("y\n"), 0)):
        assert site.steps() == [2]
        monkeypatch.setattr("sys.stdin", stdin)
        assert cli("rm", "--job", "job", "--step", "2")[0] == code
    assert contents(site.disks[0]) == {notes: b"mine"}
    assert site.train(1) == 0


@pytest.mark.full
@pytest.mark.parametrize("site", ["directory", "own disks"], indirect=True)
def test_renamed_directory_is_refused_with_a_command_that_works(site: Site) -> None:
    site.train(4, save_at=2)
    renamed = [(disk / "job").rename(disk / "renamed") for disk in site.disks]
    before = [contents(path) for path in renamed]
    for fresh in (False, True, True):
        for rank in site.launch(5, job="renamed", fresh=fresh).ranks:
            message = rank.wait_for("failed")["text"]
            assert "renamed or copied" in message
            assert rank.wait() == 2
    site.run("gc")
    output = site.refuse("verify --job renamed", 4)
    assert "renamed or copied" in output
    assert not re.search("damaged|corrupt", output, re.I), output
    site.run(message.split("`")[1].removeprefix("baftd "))
    assert site.train(6, job="NEW") == 4
    assert [contents(path) for path in renamed] == before
    for path in renamed:
        path.rename(path.with_name("job"))
    assert site.train(5) == 4


def contents(directory: Path) -> dict[Path, bytes]:
    return {
        path: path.read_bytes() for path in look_for(directory, "*") if path.is_file() and path.name != STORE_ID_FILE
    }
