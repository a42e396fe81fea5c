"""Test that `baftd import` turns a MindSpore export into a step that the job resumes from."""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from safetensors.numpy import load_file, save_file

from baftd.checkpoint.serialization import state_tree
from baftd.checkpoint.serialization.header import ShardHeader, parse_shard_header
from baftd.formats.mindspore_saved import decode_cuts
from baftd.storage.filesystem.tier import DirectoryTier
from baftd.system import acl
from scripts.harness.daemon import Daemon, look_for
from scripts.harness.zygote import Zygote
from tests.support.cli import Cli
from tests.support.fakes.faulty_daemon import FaultyDaemon
from tests.support.fakes.wire_rank import JOB, WireRank, image_bytes, start_of, together, train
from tests.support.mindspore_samples import sample
from tests.support.mindspore_saved import global_tensors, local_shards, read_back, save_job

SAMPLE = sample("dp2mp2pp2_opt_all_zero1")


@pytest.fixture(scope="module")
def exported(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A job of eight ranks, saved at step 7, as MindSpore's files; each test that changes them takes a copy."""
    from baftd.convert.mindspore.exporter import export_mindspore
    from baftd.convert.shard_files import durable_shards

    base = tmp_path_factory.mktemp("exported")
    tier = DirectoryTier(base / "durable", node="n0")
    saved = save_job(tier, base, SAMPLE)
    images = durable_shards(tier, JOB, saved.checkpoint)
    export_mindspore(images, base / "ckpt", "gpt-7")
    export_mindspore(images, base / "safetensors", "gpt-7", safetensors=True)
    return base


@pytest.fixture
def copy(exported: Path, tmp_path: Path) -> Path:
    return Path(shutil.copytree(exported / "ckpt", tmp_path / "copy"))


@pytest.fixture(scope="module")
def zygote() -> Iterator[Zygote]:
    """Forks the daemons of this file."""
    with Zygote() as running:
        yield running


@pytest.fixture
def daemon(cli: Cli, zygote: Zygote) -> Daemon:
    """One with a durable tier, into which it writes nothing by itself; `run_dirs` ends it."""
    settings = {"durable_dir": str(cli.dirs.durable), "durable_every": "1000000 steps"}
    return FaultyDaemon(cli.dirs, "", zygote=zygote, **settings).start()


def check_image(data: bytes, rank: int, *, cut: bool = True) -> ShardHeader:
    """What the image of a rank must hold: the slices that MindSpore cut for it."""
    image = parse_shard_header(data)
    parts = local_shards(SAMPLE, global_tensors(SAMPLE), rank)
    assert {place.entry.name for place in image.placements} == {*parts, "global_step"}
    for place in image.placements:
        content = data[place.offset : place.offset + place.nbytes]
        if place.entry.name == "global_step":
            assert (place.entry.ranges, content) == (None, (7).to_bytes(4, "little"))
            continue
        assert content == parts[place.entry.name].tobytes(), place.entry.name
        box = SAMPLE.load[place.entry.name][rank] if cut else None
        assert (place.entry.dtype, place.entry.ranges) == ("F32", box)
    state = state_tree.decode(data[image.aux_offset : image.length])
    strategy = state.pop("strategy", None)
    assert state == {"format": 1, "framework": "mindspore", "imported": True}
    if cut:
        cuts, stages = decode_cuts(strategy)
        assert (cuts.keys(), stages) == (parts.keys(), 2)
    return image


@pytest.mark.parametrize("form", ["ckpt", "safetensors"])
def test_all_that_was_exported_comes_back(cli: Cli, exported: Path, form: str) -> None:
    code, document = cli.json("import", str(exported / form), "--job", "new", "--durable-dir", str(cli.dirs.durable))
    assert (code, document["kind"], document["step"], document["epoch"], document["world"]) == (0, "import", 7, 1, 8)
    (note,) = document["notes"]
    assert note.startswith("Random number generators are not restored")
    for rank in range(8):
        check_image(Path(document["path"], f"rank-{rank:05d}.safetensors").read_bytes(), rank)
    tier = DirectoryTier(cli.dirs.durable, node="n0")
    (found,) = tier.list("new")
    assert all(line.ok for line in tier.verify("new", found.checkpoint))
    assert not [path for path in look_for(cli.dirs.durable, "*") if path.name.startswith((".", "tmp"))]


@pytest.mark.slow
def test_the_next_start_begins_from_it(cli: Cli, daemon: Daemon, exported: Path) -> None:
    """A job that has trained to step 3 goes on from step 7, also in another world."""
    with start_of(cli.dirs, 1, "a" * 32) as ranks:
        train(ranks, 1, 3)
        code, _, err = cli("import", str(exported / "ckpt"), "--job", JOB)
        assert (code, f"job {JOB} is running: rank 0" in err) == (75, True)
        together(ranks, WireRank.leave)
    code, _, err = cli("import", str(exported / "ckpt"), "--job", JOB, "--step", "3")
    assert code == 2
    assert f"job {JOB} has already reached step 3" in err
    code, out, err = cli("import", str(exported / "ckpt"), "--job", JOB)
    assert code == 0, err
    assert f"job {JOB}, step 7 (fencing epoch 2): 8 ranks" in out
    with start_of(cli.dirs, 8, "b" * 32) as ranks:
        for rank in ranks:
            assert rank.plan is not None
            assert (rank.plan.step, rank.plan.epoch, rank.plan.tier) == (7, 2, "durable")
            assert rank.plan.source is not None
            check_image(image_bytes(rank.plan.source), rank.rank)
        together(ranks, WireRank.leave)
    with start_of(cli.dirs, 2, "c" * 32, reshard=True) as ranks:
        assert [shard.rank for shard in ranks[1].all_shards] == list(range(8))
        together(ranks, lambda rank: rank.restored())
    assert daemon.status().counters["internal_errors"] == 0


def test_snapshots_that_no_daemon_knows_are_not_passed_over(cli: Cli, daemon: Daemon, exported: Path) -> None:
    with start_of(cli.dirs, 1, "a" * 32) as ranks:
        train(ranks, 1, 2)
    daemon.terminate()
    given = ("import", str(exported / "ckpt"), "--durable-dir", str(cli.dirs.durable), "--job")
    code, _, err = cli(*given, JOB)
    assert code == 2
    assert f"job {JOB} has snapshots in this node's memory" in err
    assert cli(*given, "other")[0] == 0
    code, _, err = cli(*given, "other")
    assert code == 2
    assert "job other has already reached step 7" in err


# ---------------------------------------------------------------- bad input


def refused(cli: Cli, where: Path, *arguments: str) -> str:
    """The error of an import that must leave nothing behind."""
    code, out, err = cli("import", str(where), "--job", "new", "--durable-dir", str(cli.dirs.durable), *arguments)
    assert code != 0
    assert out == ""
    assert DirectoryTier(cli.dirs.durable, node="n0").list("new") == []
    assert not look_for(cli.dirs.durable, "*.safetensors")
    return err


def records(file: Path) -> list[int]:
    """Where the records of a file begin, by the position of their content."""
    from baftd.formats.mindspore_checkpoint import read_records

    data = file.read_bytes()
    found = read_records(lambda at, length: data[at : at + length], len(data), "file")
    return sorted(sum(one.spans[-1]) for one in found.parameters)


def test_a_file_that_lost_its_last_records_is_named_with_them(cli: Cli, copy: Path) -> None:
    """MindSpore loads such a file without a word."""
    for rank in range(8):
        file = copy / f"rank_{rank}" / "gpt-7.ckpt"
        ends = records(file)
        whole = list(read_back(file))
        data = file.read_bytes()
        file.write_bytes(data[: ends[-3] if rank == 5 else ends[-1]])  # nobody has a CRC any more
        if rank == 5:
            lost = [name for name in whole if name not in read_back(file)]
    assert len(lost) == 2
    err = refused(cli, copy, "--step", "7")
    assert "rank_5/gpt-7.ckpt has no parameter" in err
    assert all(name in err for name in lost if name != "global_step")


def test_damage_is_found(cli: Cli, copy: Path) -> None:
    file = copy / "rank_3" / "gpt-7.ckpt"
    data = bytearray(file.read_bytes())
    file.write_bytes(data[:-17])
    assert "rank_3/gpt-7.ckpt has no trailing CRC" in refused(cli, copy)
    file.write_bytes(data[:-40])
    assert "rank_3/gpt-7.ckpt: byte" in refused(cli, copy)
    data[records(Path(str(file).replace("rank_3", "rank_2")))[0] - 1] ^= 1
    file.write_bytes(data)
    assert "rank_3/gpt-7.ckpt is corrupt" in refused(cli, copy)


def test_files_of_another_job_are_told(cli: Cli, copy: Path) -> None:
    shutil.copy(copy / "rank_0" / "gpt-7.ckpt", copy / "rank_4" / "gpt-7.ckpt")  # of another stage
    err = refused(cli, copy)
    assert "rank_4/gpt-7.ckpt has no parameter" in err


def test_what_replicas_have_saved_instead(cli: Cli, exported: Path, tmp_path: Path) -> None:
    """`remove_redundancy`: each parameter is in the file of one of the ranks that hold it."""
    copy = Path(shutil.copytree(exported / "safetensors", tmp_path / "copy"))
    seen = set()
    dropped = 0
    for rank in range(8):
        file = copy / f"rank_{rank}" / "gpt-7.safetensors"
        parts = load_file(file)
        kept = {}
        for name, value in parts.items():
            place = name, SAMPLE.load.get(name, {}).get(rank, rank)
            if place not in seen:
                kept[name] = value
            seen.add(place)
        dropped += len(parts) - len(kept)
        save_file(kept, file, {"format": "ms", "remove_redundancy": "True"})
    assert dropped > 10
    given = ("import", str(copy), "--job", "new", "--durable-dir", str(cli.dirs.durable))
    code, document = cli.json(*given)
    assert code == 0
    for rank in range(8):
        check_image(Path(document["path"], f"rank-{rank:05d}.safetensors").read_bytes(), rank)
    shutil.rmtree(copy / "strategy")
    code, _, err = cli(*given, "--job", "other")
    assert code == 2
    assert "was saved with remove_redundancy" in err


def test_which_files_are_meant(cli: Cli, copy: Path) -> None:
    shutil.copy(copy / "rank_1" / "gpt-7.ckpt", copy / "rank_1" / "gpt-8.ckpt")
    assert "rank_1 has 2 checkpoint files: gpt-7.ckpt, gpt-8.ckpt" in refused(cli, copy)
    (copy / "rank_2").rename(copy / "rank_02")  # an old one beside rank_2 would be taken for it
    assert "has rank_7, but no rank_2" in refused(cli, copy)
    assert "cannot be read: No such file" in refused(cli, copy / "nothing")
    (copy / "empty").mkdir()
    assert "empty has no checkpoint file" in refused(cli, copy / "empty")
    assert "cannot import step 0" in refused(cli, copy / "rank_0", "--step", "0")


def test_one_rank_without_a_strategy(cli: Cli, copy: Path) -> None:
    given = ("import", str(copy / "rank_0"), "--job", "one", "--durable-dir", str(cli.dirs.durable))
    code, out, _ = cli(*given, "--json")
    document = json.loads(out)
    assert (code, document["world"], document["step"]) == (0, 1, 7)
    assert "Without strategy files (--strategy), each parameter is treated as local to its rank." in document["notes"]
    check_image(Path(document["path"], "rank-00000.safetensors").read_bytes(), 0, cut=False)


def test_older_steps_stay_behind_it(cli: Cli, copy: Path) -> None:
    """Should the imported one turn out to be bad, a start can go back to them."""
    given = ("import", str(copy), "--job", "new", "--durable-dir", str(cli.dirs.durable))
    assert [cli(*given, "--step", step)[0] for step in ("7", "9")] == [0, 0]
    newest, oldest = DirectoryTier(cli.dirs.durable, node="n0").list("new")
    assert (newest.checkpoint.step, newest.parent, oldest.parent) == (9, oldest.checkpoint, None)


def test_the_default_tier_is_used_unless_it_is_off(cli: Cli, copy: Path) -> None:
    code, _, err = cli("import", str(copy), "--job", "new", "--durable-dir", "off")
    assert code == 2
    assert "no durable tier is set" in err
    assert cli("import", str(copy), "--job", "new")[0] == 0
    assert (cli.dirs.state / ".checkpoints" / "new").is_dir()


@pytest.mark.parametrize(
    "flag",
    ["--durable-dir=", pytest.param("--durable-url=file://", marks=pytest.mark.leaks("obstore keeps its runtime"))],
)
def test_the_step_is_as_private_as_the_daemons_files(cli: Cli, copy: Path, tmp_path: Path, flag: str) -> None:
    store = tmp_path / "store"
    store.mkdir()
    umask = os.umask(0o022)
    try:
        code, _, err = cli("import", str(copy), "--job", "new", f"{flag}{store}")
    finally:
        assert os.umask(umask) == 0o022
    assert code == 0, err
    assert {path.stat().st_mode & 0o077 for path in store.rglob("*")} == {0}


def test_a_default_acl_still_grants_access(cli: Cli, copy: Path, tmp_path: Path) -> None:
    """The manual shares a store this way. Creating files with mode 0600 would clear the ACL's mask."""
    store = tmp_path / "store"
    store.mkdir()
    os.setxattr(store, "system.posix_acl_default", acl.acl_bytes(7, {61002: acl.READ | acl.EXECUTE}))
    assert cli("import", str(copy), "--job", "new", "--durable-dir", str(store))[0] == 0
    assert {path.stat().st_mode & 0o047 for path in store.rglob("*")} == {0o040}


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files to other users")
def test_a_daemon_of_another_user_could_not_read_the_step(cli: Cli, daemon: Daemon, copy: Path) -> None:
    os.chown(cli.dirs.socket, 61002, 61002)
    code, _, err = cli("import", str(copy), "--job", "new")
    assert (code, "uid 61002" in err, (cli.dirs.durable / "new").exists()) == (2, True, False)
