"""What cannot be read is not damaged: a restore refuses to skip it, and nothing quarantines or deletes it."""

import errno
import os
import re
import shlex
import shutil
import threading
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from baftd.checkpoint.model.ids import CheckpointId
from baftd.daemon import service
from baftd.daemon.recovery import retry
from baftd.daemon.recovery.shard_loader import ShardLoader
from baftd.daemon.service import ServiceHooks
from baftd.daemon.slots.files import SlotFiles
from baftd.errors import FormatError, NoRoom, NothingRestorable, TryAgain
from baftd.inspection import reader
from baftd.storage.io import file_ops
from scripts.harness.cluster import Cluster
from scripts.harness.daemon import look_for, wait_until
from tests.support.deployment import Deployment, deploy
from tests.support.fakes.faulty_files import FaultyFiles
from tests.support.fakes.wire_rank import content_of, image_bytes, start_of, train
from tests.support.own_daemon import own_daemon

SHARD, SHARD_MANIFEST, MANIFEST = "rank-00000.safetensors", "rank-00000.manifest", "MANIFEST"


class Disk(FaultyFiles):
    """Fails to open the files that match `pattern`, or hangs with `code` 0."""

    def __init__(self):
        super().__init__()
        self.pattern, self.code, self.failures = None, 0, 0
        self.repaired = threading.Event()

    def fail(self, pattern, code=errno.EIO):
        self.repaired.clear()
        self.pattern, self.code = pattern, code

    def repair(self):
        self.pattern = None
        self.repaired.set()

    def open(self, path, flags, mode=0o666):
        if (pattern := self.pattern) and re.search(pattern, path):
            self.failures += 1
            if self.code:
                raise OSError(self.code, os.strerror(self.code), path)
            assert self.repaired.wait(60)
        return super().open(path, flags, mode)


class Site:
    """A daemon in this process, and a job of one rank."""

    def __init__(self, dirs, cli):
        self.dirs, self.cli, self.disk = dirs, cli, Disk()

    @contextmanager
    def daemon(self, **more):
        settings = self.dirs.settings(durable_dir=str(self.dirs.durable), durable_every="2 steps", **more)
        with own_daemon(settings, ServiceHooks(storage_ops=self.disk), release=self.disk.repair) as (running, _):
            wait_until(lambda: self.cli("status")[0] != 6, "the daemon answers")
            yield running

    def train(self, last):
        with start_of(self.dirs, 1, os.urandom(16).hex()) as ranks:
            for step in range(ranks[0].plan.step + 1, last + 1):
                train(ranks, step, step)
                if step % 2 == 0:
                    wait_until(lambda step=step: self.files(step, MANIFEST), "the step is durable")
            ranks[0].leave()

    def resume(self):
        with start_of(self.dirs, 1, os.urandom(16).hex()) as (rank,):
            data = image_bytes(rank.plan.source)
            assert content_of(rank.plan.step, 0, 1)[:257] in data
            rank.restored()
            rank.leave()
            return rank.plan.step

    def refusal(self):
        with pytest.raises(TryAgain, match="unavailable and may be intact") as caught:
            self.resume()
        return str(caught.value)

    def files(self, step, name):
        return [path for path in look_for(self.dirs.durable, name) if re.match(rf"step-0*{step}\.", path.parent.name)]

    def states(self):
        return {row["step"]: row["state"] for row in self.cli.json("list", "--job", "gpt")[1]["rows"]}

    def lose_memory(self):
        for path in self.dirs.shm.iterdir():
            shutil.rmtree(path) if path.is_dir() else path.unlink()


def of_step(step, name):
    return rf"step-0*{step}\.e1/{name}$"


def command_in(text):
    return shlex.split(re.search(r"`baftd (restore [^`]*)`", text)[1])


def flip(path, at=2000):
    path.chmod(0o600)
    with path.open("r+b") as file:
        byte = os.pread(file.fileno(), 1, at)
        os.pwrite(file.fileno(), bytes([byte[0] ^ 1]), at)


@pytest.fixture
def site(run_dirs, cli, monkeypatch):
    monkeypatch.setattr(retry, "RETRY_TIMEOUT", 0.1)
    monkeypatch.setattr(retry, "RETRY_INTERVAL", 0.02)
    return Site(run_dirs, cli)


@pytest.fixture
def rebooted(site):
    """Steps 2 and 4 are durable, memory is empty, and no daemon runs."""
    with site.daemon():
        site.train(4)
    site.lose_memory()
    return site


def _cases():
    default = {(SHARD, errno.EIO), (SHARD, errno.ENOENT), (SHARD_MANIFEST, errno.ESTALE), (MANIFEST, errno.EACCES)}
    for name in (SHARD, SHARD_MANIFEST, MANIFEST):
        for code in (errno.EIO, errno.ESTALE, errno.EACCES, errno.ENOENT, errno.ETIMEDOUT, errno.EMFILE):
            marks = () if (name, code) in default else pytest.mark.full
            yield pytest.param(name, code, id=f"{name}-{errno.errorcode[code]}", marks=marks)


@pytest.mark.parametrize(("name", "code"), list(_cases()))
def test_unreadable_step_is_refused_and_resumed_after_the_repair(rebooted, name, code):
    site = rebooted
    with site.daemon():
        site.disk.fail(of_step(4, name), code)
        text = site.refusal()
        assert os.strerror(code) in text
        assert str(site.dirs.durable) in text
        assert command_in(text)[:5] == ["restore", "--job", "gpt", "--step", "2"]
        assert site.cli("restore", "--job", "gpt")[0] == 75
        status, out, _ = site.cli("verify", "--job", "gpt")
        assert (status, "BAD" in out) == (5, False)
        assert re.search(r"^unavailable step-0*4\.", out, re.M)
        assert re.search(r"^ok +step-0*2\.", out, re.M)
        site.disk.repair()
        assert site.states() == {2: "committed", 4: "committed"}
        assert site.resume() == 4


@pytest.mark.parametrize("name", [SHARD, MANIFEST])
@pytest.mark.parametrize("history", ["kept", "lost"])
def test_named_command_continues_from_the_older_step(rebooted, name, history):
    site = rebooted
    if history == "lost":
        shutil.rmtree(site.dirs.state)
    with site.daemon():
        site.disk.fail(of_step(4, name))
        assert site.cli(*command_in(site.refusal()))[0] == 0
        assert site.resume() == 2


def test_guessed_lineage_does_not_abandon_an_unreadable_step(site):
    with site.daemon():
        site.train(4)
        site.resume()  # The newest epoch has no manifest, so its parent must be guessed.
    site.lose_memory()
    shutil.rmtree(site.dirs.state)
    with site.daemon():
        site.disk.fail(of_step(4, MANIFEST))
        site.refusal()
        site.disk.repair()
        assert site.resume() == 4


def test_short_outage_is_retried(rebooted, monkeypatch):
    site = rebooted
    monkeypatch.setattr(retry, "RETRY_TIMEOUT", 60.0)
    with site.daemon():
        site.disk.fail(of_step(4, SHARD))
        repair = threading.Thread(
            target=lambda: (wait_until(lambda: site.disk.failures > 1, "a retry"), site.disk.repair())
        )
        repair.start()
        assert site.resume() == 4
        repair.join()


@pytest.mark.parametrize("record", ["EPOCH-", "TAG-"])
def test_unreadable_fence_or_tag_skips_nothing(site, record):
    with site.daemon():
        site.train(4)
        assert site.cli("pin", "2", "--job", "gpt")[0] == 0
    site.lose_memory()
    with site.daemon():
        site.disk.fail(record)
        with pytest.raises(NothingRestorable, match="Input/output error"):
            site.resume()
        site.disk.repair()
        assert site.resume() == 4


@pytest.mark.parametrize("error", [OSError(errno.EBADF, "Bad file descriptor"), FormatError("it was truncated.")])
def test_broken_destination_is_not_blamed_on_the_source(rebooted, monkeypatch, error):
    def fail(*arguments):
        raise error

    with rebooted.daemon():
        with monkeypatch.context() as patch:
            patch.setattr(SlotFiles, "finish_fetch", fail)
            assert "the slot that receives the shard is unusable" in rebooted.refusal()
        assert rebooted.resume() == 4


def test_hung_read_ends_and_leaves_threads_for_other_steps(rebooted, monkeypatch):
    site = rebooted
    monkeypatch.setattr(service, "STORAGE_TIMEOUT", 1.0)
    with site.daemon() as running:
        site.disk.fail(of_step(4, SHARD), 0)
        for _ in range(5):  # more than the urgent pool has threads
            text = site.refusal()
        assert "has not responded" in text
        assert site.cli("verify", "--job", "gpt")[0] == 5
        assert site.cli(*command_in(text))[0] == 0
        site.disk.repair()  # The read wakes up, and must not write to the slot that now holds step 2.
        wait_until(lambda: not running.context.workers.storage_reads._reads, "the hung read ends")
        assert site.resume() == 2


def test_direct_read_of_a_hung_file_ends(rebooted, monkeypatch):
    monkeypatch.setattr(reader, "_READ_TIMEOUT", 1.0)
    released, real = threading.Event(), file_ops.ReadOnlyFiles.pread_into

    def hang(self, fd, buffer, offset):
        if os.readlink(f"/proc/self/fd/{fd}").endswith(SHARD):
            assert released.wait(60)
            return 0
        return real(self, fd, buffer, offset)

    monkeypatch.setattr(file_ops.ReadOnlyFiles, "pread_into", hang)
    try:
        code, out, err = rebooted.cli("verify", "--job", "gpt", "--durable-dir", str(rebooted.dirs.durable))
    finally:
        released.set()
    assert (code, "BAD" in out, "its file system is hung" in out + err) == (5, False, True)


def test_unreadable_tier_blocks_only_if_it_has_a_newer_step(site, monkeypatch):
    with site.daemon():
        site.train(4)
        site.disk.fail("EPOCH-")
        assert site.resume() == 4
        site.disk.repair()
    site.lose_memory()
    with site.daemon():
        assert site.cli("restore", "--job", "gpt", "--step", "2")[0] == 0
        site.disk.fail(of_step(4, SHARD))
        assert site.cli("restore", "--job", "gpt", "--step", "4")[0] == 75
        assert site.states()[4] == "abandoned"
        site.disk.repair()
        with monkeypatch.context() as patch:  # Memory keeps step 2.
            patch.setattr(ShardLoader, "load", AsyncMock(side_effect=NoRoom("the node is full.")))
            assert site.cli("restore", "--job", "gpt", "--step", "4")[0] == 0
        site.disk.fail("EPOCH-")
        assert "the durable tier could not be read" in site.refusal()
        site.disk.repair()
        assert site.resume() == 4


def test_unreadable_slot_is_kept_until_another_source_has_arrived(site, monkeypatch):
    real, broken = SlotFiles.get, set()

    def get(self, rank, slot):
        if self.arena.slot_path(rank, slot) in broken:
            raise OSError(errno.ENOMEM, os.strerror(errno.ENOMEM))
        return real(self, rank, slot)

    def break_newest_slot():
        broken.add(site.cli.json("restore", "--job", "gpt", "--dry-run")[1]["sources"][0]["where"])

    monkeypatch.setattr(SlotFiles, "get", get)
    with site.daemon():
        site.train(3)
        break_newest_slot()
        assert os.strerror(errno.ENOMEM) in site.refusal()
        assert site.cli("verify", "3", "--job", "gpt")[0] == 5
        broken.clear()
        site.train(4)
        assert site.states()[4] == "committed"
        break_newest_slot()
        assert site.resume() == 4
        broken.clear()


@pytest.mark.parametrize("method", ["get", "verify"])
def test_slot_that_is_unreadable_at_reopening_is_kept(site, monkeypatch, method):
    def fail(*arguments):
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    settings = site.dirs.settings()
    with own_daemon(settings, ServiceHooks()), start_of(site.dirs, 1, "1" * 32) as ranks:
        train(ranks, 1, 3)
    for journal in look_for(site.dirs.shm, "journal"):
        journal.unlink()  # Every slot is then digested again.
    with monkeypatch.context() as patch:
        patch.setattr(SlotFiles, method, fail)
        with own_daemon(settings, ServiceHooks()):
            wait_until(lambda: site.cli("status")[0] != 6, "the daemon answers")
            code, _, err = site.cli("restore", "--job", "gpt")
            assert (code != 0, os.strerror(errno.EMFILE) in err) == (True, True), err
            patch.undo()
            assert site.resume() == 3


@pytest.mark.parametrize("pattern", [of_step(2, MANIFEST), of_step(2, SHARD_MANIFEST), "TAG-pin"])
def test_retention_and_the_sweep_keep_what_they_cannot_read(site, pattern):
    with site.daemon(durable_keep="1", durable_keep_every="0" if "TAG" in pattern else "2"):
        site.train(2)
        if "TAG" in pattern:
            assert site.cli("pin", "2", "--job", "gpt")[0] == 0
        site.disk.fail(pattern)
        site.train(6)
        site.cli("gc")
        assert site.disk.failures
        site.disk.repair()
    assert site.files(2, SHARD)
    assert site.files(2, MANIFEST)


def test_missing_file_of_a_listed_checkpoint_is_damage(rebooted):
    rebooted.files(4, SHARD)[0].unlink()
    with rebooted.daemon():
        assert rebooted.cli("verify", "--job", "gpt")[0] == 4
        assert rebooted.resume() == 2


# ---------------------------------------------------------------- daemon processes


@pytest.mark.parametrize("kind", ["single", pytest.param("cluster", marks=pytest.mark.full)])
def test_verify_lifts_a_quarantine_for_good(node_zygote, kind):
    with deploy(kind, node_zygote) as site:
        site.train(until=4, save=[2, 4], size=5000)
        site.reboot()
        shard = Path(site.rows()[1, 4]["path"], SHARD)
        flip(shard, 10_000)
        site.cli("verify", code=4)
        assert (1, 4) not in site.rows()
        flip(shard, 10_000)
        assert "its quarantine was lifted" in site.cli("verify")
        site.reboot()
        assert "lifted" not in site.cli("verify")
        assert site.train(size=5000).value == 4
        site.reboot()
        flip(shard, 10_000)
        assert site.train(size=5000).value == 2
        flip(shard, 10_000)
        report = site.cli("verify", 4)
        assert f"{CheckpointId(1, 4)} was abandoned meanwhile" in report
        site.cli(*command_in(report), job="")
        assert site.train(size=5000).value == 4


@pytest.mark.full
def test_node_without_a_key_neither_abandons_a_step_nor_blocks_the_others(node_zygote):
    with Cluster(2, zygote=node_zygote, keys=True, node_lease="2 s") as cluster:
        site = Deployment(list(cluster.nodes.values()))
        site.train(until=4, save=[2])
        allowed = (cluster.base / "allowed").read_text()
        stranger = cluster.add()
        (cluster.base / "allowed").write_text(allowed)
        stranger.daemon.start()
        refused = stranger.baftd("restore", "--job", "job")
        assert (refused.code, "node node-a cannot be asked" in refused.output) == (75, True), refused.output
        assert site.train().value == 4
        assert stranger.baftd(*command_in(refused.output)).code == 0
        assert site.train().value == 2


@pytest.mark.full
def test_damaged_slot_is_not_blamed_on_its_nodes_durable_copy(node_zygote):
    with deploy("own_disks", node_zygote, redundancy="none") as site:
        site.train(until=2, save=[2], size=5000)
        where = re.search(r"^ok .* rank 0 memory (\S+)", site.cli("verify", 2), re.M)[1]
        flip(Path(where), 16_000)
        assert Deployment(site.nodes[::-1]).train(size=5000).value == 2
        assert "event=bad_source" in "".join(node.daemon.log for node in site.nodes)
