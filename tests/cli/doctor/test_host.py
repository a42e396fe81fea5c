"""Test each check of `baftd doctor` with and without the problem that it detects."""

from __future__ import annotations

import asyncio
import errno
import json
import os
import socket
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from baftd.checkpoint.model.membership import NodeInfo, NodeLease
from baftd.cli.doctor import durable_tier, host
from baftd.cli.doctor.replication import check_replication
from baftd.cli.main import main
from baftd.daemon.runtime.node_probe import probe_nodes
from baftd.memory.preflight import CgroupLimit, MemoryLimits
from baftd.settings import load_settings
from baftd.wire.keys import make_keys
from baftd.wire.messages import ClientStatus, JobStatus, NodeLossStatus, NodeStatus, StatusReply
from baftd.wire.messages.nodes.status import CapacityReply
from scripts.harness.daemon import RunDirs

GB = 1 << 30

HEALTHY = MemoryLimits(
    shm_dir="/dev/shm",
    fs_total=64 * GB,
    fs_free=60 * GB,
    fs_type="tmpfs",
    memory_total=128 * GB,
    memory_available=100 * GB,
)


def test_slots() -> None:
    assert host.check_shm(HEALTHY).state == "ok"
    docker = host.check_shm(replace(HEALTHY, fs_total=64 << 20, fs_free=64 << 20))
    assert docker.state == "warn"
    assert "--shm-size" in docker.advice
    assert host.check_shm(replace(HEALTHY, fs_free=GB)).state == "warn"
    assert "disk" in host.check_shm(replace(HEALTHY, fs_type="ext4")).text
    assert host.check_memory(Path("/no/such/place"))[0].state == "fail"


def test_memory_and_swap() -> None:
    assert host.check_available(HEALTHY).state == "ok"
    tight = CgroupLimit("/job", limit=10 * GB, used=9 * GB + GB // 2)
    roomy = CgroupLimit("/", limit=100 * GB, used=GB)
    limited = host.check_available(replace(HEALTHY, cgroups=(roomy, tight)))
    assert limited.state == "warn"
    assert "/job" in limited.text
    assert host.check_available(HEALTHY, reserve=HEALTHY.fs_free - 5).text.startswith("5 B available")
    assert host.check_available(replace(HEALTHY, cgroups=(roomy,))).state == "ok"
    assert host.check_swap(HEALTHY).state == "ok"
    assert host.check_swap(replace(HEALTHY, swap_total=GB, swap_free=GB)).state == "warn"


def test_run_directory(run_dirs: RunDirs) -> None:
    assert host.check_run_dir(run_dirs.run).state == "ok"
    run_dirs.run.mkdir(mode=0o755)
    run_dirs.run.chmod(0o755)
    assert "chmod 700" in host.check_run_dir(run_dirs.run).advice
    run_dirs.run.chmod(0o700)
    assert host.check_run_dir(run_dirs.run).state == "ok"
    link = run_dirs.base / "link"
    link.symlink_to(run_dirs.run)
    assert host.check_run_dir(link).state == "fail"


def test_a_run_directory_of_the_login(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 4_000_000)
    assert host.check_login(Path("/tmp/run")) is None
    found = host.check_login(Path("/run/user/4000000/baftd"))
    assert found is not None
    assert "enable-linger" in found.advice


def test_state_directory(run_dirs: RunDirs) -> None:
    assert host.check_state_dir(run_dirs.state).state == "ok"
    assert host.check_state_dir(run_dirs.shm / "state").state == "warn"


def test_incremental_checkpoints_need_hard_links(run_dirs: RunDirs, monkeypatch: pytest.MonkeyPatch) -> None:
    def check(**settings: str) -> tuple[str, str]:
        finding = durable_tier.check_incremental(run_dirs.settings(durable_incremental="true", **settings))
        assert finding is not None
        return finding.state, finding.text

    def refuse(*args: object) -> None:
        raise OSError(errno.EPERM, "Operation not permitted")

    directory = str(run_dirs.durable)
    assert durable_tier.check_incremental(run_dirs.settings(durable_dir=directory)) is None
    assert check(durable_dir=directory) == ("ok", "hard links work")
    assert check(durable_url=f"file://{directory}")[0] == "warn"
    monkeypatch.setattr(os, "link", refuse)
    assert check(durable_dir=directory) == (
        "warn",
        f"{directory} does not support hard links (Operation not permitted)",
    )
    assert list(run_dirs.durable.iterdir()) == []


def test_durable_directory(run_dirs: RunDirs) -> None:
    assert "off" in durable_tier.check_durable(None).text
    assert durable_tier.check_durable(run_dirs.base / "none").state == "warn"
    assert "survives a reboot" in durable_tier.check_durable(run_dirs.shm).text
    assert durable_tier.check_durable(run_dirs.durable).state in ("ok", "warn")
    assert list(run_dirs.durable.iterdir()) == []


def test_keys(tmp_path: Path) -> None:
    settings = load_settings({"keys_dir": str(tmp_path / "keys"), "node": "gpu-1"}, environ={}, files=())
    assert host.check_keys(settings) is None
    found = host.check_keys(replace(settings, redis="redis://redis:6379"))
    assert found is not None
    assert (found.state, "keygen" in found.advice) == ("warn", True)
    key = make_keys(settings.keys).public
    allowed = settings.keys / "allowed"
    for text, state, words in (
        (None, "fail", "No such file"),
        (f"gpu-2 {'0' * 64}\n", "fail", "does not list it"),
        (f"gpu-2 {key}\n", "fail", "assigns it to gpu-2"),
        (f"gpu-1 {key}\ngpu-2\n", "warn", "line 2"),
        (f"gpu-1 {key}\ngpu-2 {'0' * 64}\n", "ok", "2 nodes"),
    ):
        if text is not None:
            allowed.write_text(text)
        found = host.check_keys(settings)
        assert found is not None
        assert (found.state, words in found.text) == (state, True), found
    (settings.keys / "node.key").chmod(0o644)
    found = host.check_keys(settings)
    assert found is not None
    assert (found.state, "chmod 600" in found.advice) == ("fail", True)


def test_direct_writes_refused(run_dirs: RunDirs) -> None:
    target = run_dirs.durable / "gone"
    assert durable_tier._try_direct_write(target) == "No such file or directory"


def test_software() -> None:
    for finding in (host.check_versions(), host.check_kernel(), host.check_ticks(), host.check_limits()):
        assert finding.state in ("ok", "warn")
        assert finding.text
    assert host.check_engine().state in ("ok", "warn")


def test_settings_that_are_not_defaults() -> None:
    settings = load_settings({"node": "x"}, environ={}, files=())
    assert host.check_settings(settings).text == "node=x (--node)"


def test_the_command(run_dirs: RunDirs, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in run_dirs.environ().items():
        if name.startswith("BAFTD_"):
            monkeypatch.setenv(name, value)
    assert main(["doctor"]) == 0
    out = capsys.readouterr().out
    assert "not running" in out
    assert "daemon: Run `baftd start`." in out
    run_dirs.run.mkdir()
    run_dirs.run.chmod(0o777)
    assert main(["doctor", "--json"]) == 5
    document = json.loads(capsys.readouterr().out)
    assert document["ok"] is False
    assert [finding["name"] for finding in document["findings"] if finding["state"] == "fail"] == [
        f"run directory ({run_dirs.run})"
    ]


def cluster(**changes: Any) -> StatusReply:
    """What a daemon says that has looked around: three nodes, a job that trains on all of them."""
    nodes = [
        NodeStatus(name="a", alive=True, silent=0.0, domain="rack1"),
        NodeStatus(name="b", alive=True, silent=0.0, domain="rack2", free=8 * GB),
        NodeStatus(name="c", alive=True, silent=0.0, domain="rack2", free=6 * GB),
        NodeStatus(name="gone", alive=False, silent=99.0),
    ]
    client = ClientStatus(rank=0, pid=1, state="training", slots=["1", "2", "3", "4", "5"])
    job = JobStatus(
        job="gpt", epoch=1, world=3, highest_step=10, committed={}, clients=[client], counters={}, slot_bytes=10 * GB,
        node_loss=NodeLossStatus(steps=3, step=7, tier="peer"), copies_on=["b"],
    )  # fmt: skip
    reply = StatusReply(
        node="a", pid=1, version="1", uptime=9.0, coordinator="redis", shm_dir="/dev/shm", durable_dir="",
        rss_bytes=1, counters={}, jobs=[job], nodes=nodes,
    )  # fmt: skip
    return msgspec.structs.replace(reply, **changes)


def test_copies_on_other_nodes() -> None:
    healthy = cluster()
    (fine,) = check_replication(healthy, enabled=True)
    assert (fine.state, fine.text) == ("ok", "can be stored on 2 other nodes, 6.00 GiB or more free on each")
    assert check_replication(cluster(nodes=[]), enabled=True) == []
    assert check_replication(healthy, enabled=False)[0].text == 'tensors are not replicated: redundancy = "none"'
    assert check_replication(cluster(nodes=healthy.nodes[::3]), enabled=True)[0].text == "no other node is available"

    together = [msgspec.structs.replace(node, domain="rack1") for node in healthy.nodes]
    assert "all nodes are in failure domain rack1" in check_replication(cluster(nodes=together), enabled=True)[0].text
    shut = [healthy.nodes[0], msgspec.structs.replace(healthy.nodes[1], problem="10.0.0.2:7412 cannot be connected to")]
    (closed,) = check_replication(cluster(nodes=shut), enabled=True)
    assert (closed.state, closed.text) == ("fail", "b: 10.0.0.2:7412 cannot be connected to")
    two_failed = [*shut, msgspec.structs.replace(shut[1], name="c", domain="other")]
    first, second = check_replication(cluster(nodes=two_failed), enabled=True)
    assert "`allowed`" in first.advice
    assert (second.state, second.advice) == ("fail", "")

    loss = NodeLossStatus(steps=900, step=0, waited=999.0, why="node c: no room", late=True)
    late = msgspec.structs.replace(healthy.jobs[0], node_loss=loss, copies_on=[])
    (failing,) = check_replication(cluster(jobs=[late]), enabled=True)
    assert failing.state == "fail"
    assert failing.text.endswith("no replicas for 17 min: node c: no room")
    lost = msgspec.structs.replace(late, node_loss=NodeLossStatus(steps=9, step=0, gone=True, goes_on=7))
    (waiting,) = check_replication(cluster(jobs=[lost]), enabled=True)
    advice = "Run `baftd start` on gone: the job continues if its ranks are still alive. Otherwise, restart the job."
    assert (waiting.state, waiting.advice) == ("warn", advice)
    here = [node for node in healthy.nodes if node.alive]
    (waiting,) = check_replication(cluster(jobs=[lost], nodes=here), enabled=True)
    assert (waiting.state, waiting.advice) == ("warn", "Restart the job to create new replicas.")
    large = msgspec.structs.replace(late, node_loss=NodeLossStatus(steps=9, step=0), slot_bytes=30 * GB)
    (tight,) = check_replication(cluster(jobs=[large]), enabled=True)
    assert tight.text == "job gpt may need 12.0 GiB on another node, but the most free memory is 8.00 GiB, on b"


def test_a_node_whose_port_is_shut() -> None:
    """It answers, and shards cannot be fetched from it."""
    with socket.create_server(("127.0.0.1", 0)) as line:
        shut = line.getsockname()[1]

    async def ask(node: str, message: object, *, timeout: float) -> CapacityReply:
        return CapacityReply(free=GB)

    leases = [
        NodeLease(NodeInfo("b", "1", bulk=f"127.0.0.1:{shut}"), True, 0.0),
        NodeLease(NodeInfo("c", "1"), True, 0.0),
        NodeLease(NodeInfo("a", "1"), True, 0.0),
        NodeLease(NodeInfo("gone", "1"), False, 99.0),
    ]
    context: Any = SimpleNamespace(node="a", ask=ask)
    found = asyncio.run(probe_nodes(context, leases))
    assert set(found) == {"b", "c"}
    assert found["b"] == (GB, f"cannot connect to 127.0.0.1:{shut} from a: Connection refused")
    assert "cannot connect to its bulk transfer port" in found["c"][1]
