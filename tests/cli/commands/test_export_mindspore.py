"""Test the files and notes of `baftd restore --to DIR --format mindspore`, without MindSpore."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from baftd.checkpoint.serialization.shard import TensorEntry, TensorKind
from baftd.convert.mindspore.importer import build_shards, find_checkpoints, opened_checkpoints
from baftd.convert.mindspore.strategy_files import find_strategy
from baftd.formats.mindspore_cuts import Cut
from baftd.formats.mindspore_job import JobCuts
from baftd.storage.filesystem.tier import DirectoryTier
from tests.support.cli import Cli
from tests.support.images import make_slot, save
from tests.support.mindspore_samples import sample
from tests.support.mindspore_saved import boxes, global_tensors, local_shards, read_back, save_job

WORDS = ("restore", "--job", "gpt", "--format", "mindspore", "--to")


@pytest.mark.sample(1)
@pytest.mark.slow
@pytest.mark.parametrize("strategy", [True, False])
@pytest.mark.parametrize("name", ["dp2mp2pp2_opt_all_zero1", "dp2mp2pp2_tied", "dp2mp2_nested", "dp1mp4_manual"])
def test_every_rank_gets_what_it_had(cli: Cli, name: str, strategy: bool) -> None:
    """The strategy files say how it is cut, also where that is deduced. An import finds the same."""
    job = sample(name)
    save_job(DirectoryTier(cli.dirs.durable, node="n0"), cli.dirs.shm, job, strategy=strategy)
    code, document = cli.json(*WORDS, "out", "--durable-dir", str(cli.dirs.durable))
    assert (code, document["format"], len(document["files"])) == (0, "mindspore", 2 * job.world)
    out, values = cli.dirs.base / "out", global_tensors(job)
    by_hand = "manual" in name and not strategy
    for rank in range(job.world):
        found = read_back(out / f"rank_{rank}" / "gpt-7.ckpt")
        assert found.pop("global_step") == ("Int32", (1,), (7).to_bytes(4, "little"))
        expected = {
            name: ("Float32", one.shape, one.tobytes()) for name, one in local_shards(job, values, rank).items()
        }
        if by_hand:  # uneven parts, of which nothing tells that MindSpore cut them
            expected |= {name: ("Float32", (32, 16), values[name].tobytes()) for name in values if "embedding" in name}
        assert found == expected
    assert by_hand == any("Exported in full to each rank" in note for note in document["notes"])
    with opened_checkpoints(find_checkpoints(out, "*")) as files:
        parts = {rank: {one.name: one.shape for one in file.file.parameters} for rank, file in enumerate(files)}
        cuts = find_strategy(out / "strategy", "--strategy").cuts(world=job.world, part_shapes=parts)
        shards, left_out = build_shards(files, cuts)
    assert left_out == []
    for rank, shard in enumerate(shards):
        for entry in shard.entries:
            if entry.name != "global_step" and not (by_hand and "embedding" in entry.name):
                assert entry.ranges == boxes(job)[entry.name][rank]


def test_onto_the_strategy_of_another_job(cli: Cli, tmp_path: Path) -> None:
    before, after = sample("dp2mp2pp2_opt_all_zero1"), sample("dp2mp2")
    save_job(DirectoryTier(cli.dirs.durable, node="n0"), cli.dirs.shm, before)
    merged = tmp_path / "any.ckpt"  # one stage: the file of any rank will do
    merged.write_bytes(after.files[2])
    given = ("--durable-dir", str(cli.dirs.durable), "--onto")
    code, out, _ = cli(*WORDS, "out", *given, str(merged), "--files", "safetensors")
    assert code == 0
    assert "note: Auxiliary state" in out
    for rank in range(4):
        found = read_back(cli.dirs.base / "out" / f"rank_{rank}" / "gpt-7.safetensors")
        expected = local_shards(after, global_tensors(after), rank)
        assert {name: one[2] for name, one in found.items() if name != "global_step"} == {
            name: one.tobytes() for name, one in expected.items()
        }
    merged.write_bytes(sample("dp2mp2_nested").files[0])
    code, _, err = cli(*WORDS, "other", *given, str(merged))
    assert code == 2
    assert "any.ckpt does not match the checkpoint: tensor 'adam_m.net.layers.0.left': no rank saved it" in err
    assert not (cli.dirs.base / "other").exists()


def test_what_a_strategy_does_not_name(cli: Cli, tmp_path: Path) -> None:
    """Parts are left out, since nobody says how to cut them; a rank's own tensor goes to the same place in a stage."""
    tier = DirectoryTier(cli.dirs.durable, node="n0")
    slots = []
    for rank in range(2):
        entries = [
            TensorEntry(name, "U8", (2,), 2, "stable", (4,), ((2 * rank, 2 * rank + 2),))
            for name in ("named", "moment")
        ]
        entries.append(TensorEntry("rate", "U8", (1,), 1))
        contents = {"named": bytes([rank, rank]), "rate": bytes([40 + rank])}
        slots.append(make_slot(cli.dirs.shm, rank=rank, world=2, entries=entries, contents=contents))
    save(tier, slots)
    target = JobCuts(4, ({"named": Cut((4,), ((0,),), (4,))},))
    for rank, data in enumerate(target.files()):
        (tmp_path / f"rank_{rank}.ckpt").write_bytes(data)
    code, document = cli.json(*WORDS, "out", "--durable-dir", str(cli.dirs.durable), "--onto", str(tmp_path))
    assert code == 0
    notes = " ".join(document["notes"])
    assert "Skipped, because the strategy files do not define their sharding: moment." in notes
    assert "because the ranks' values differ: rate." in notes
    found = [read_back(cli.dirs.base / "out" / f"rank_{rank}" / "gpt-8.ckpt") for rank in range(4)]
    assert [one["named"][2] for one in found] == [b"\x00", b"\x00", b"\x01", b"\x01"]
    assert [one["rate"][2] for one in found] == [bytes([40]), bytes([41])] * 2


@pytest.mark.parametrize("kind", ["volatile", "stable"])
def test_only_volatile_replicas_may_differ(cli: Cli, tmp_path: Path, kind: TensorKind) -> None:
    slots = []
    for rank in range(4):
        entry = TensorEntry("mean", "U8", (1,), 1, kind, (2,), ((rank % 2, rank % 2 + 1),))
        slots.append(make_slot(cli.dirs.shm, rank=rank, world=4, entries=[entry], contents={"mean": bytes([rank])}))
    save(DirectoryTier(cli.dirs.durable, node="n0"), slots)
    for rank, data in enumerate(JobCuts(2, ({"mean": Cut((2,), ((),), (2,))},)).files()):
        (tmp_path / f"rank_{rank}.ckpt").write_bytes(data)
    code, out, err = cli(*WORDS, "out", "--durable-dir", str(cli.dirs.durable), "--onto", str(tmp_path))
    if kind == "stable":
        assert code == 2
        assert "the replicas of ranks 0 and 2 differ" in err
    else:
        assert "Taken from the first replica" in out
        assert read_back(cli.dirs.base / "out/rank_1/gpt-8.ckpt")["mean"][2] == bytes([0, 1])


def test_replicas_that_were_saved_once_are_on_every_rank(cli: Cli) -> None:
    """`redundancy = "none"`: each rank has saved a half of what both held."""
    values = np.arange(8, dtype=np.float32)
    whole = TensorEntry("w", "F32", (8,), 32, "stable", (8,), ((0, 8),))
    slots = [
        make_slot(
            cli.dirs.shm,
            rank=rank,
            world=2,
            entries=[TensorEntry("w", "F32", (4,), 16, "stable", (8,), ((4 * rank, 4 * rank + 4),))],
            contents={"w": values[4 * rank : 4 * rank + 4].tobytes()},
            dedup_plan=b"p" * 16,
            held=[whole],
        )
        for rank in range(2)
    ]
    save(DirectoryTier(cli.dirs.durable, node="n0"), slots)
    assert cli(*WORDS, "out", "--durable-dir", str(cli.dirs.durable))[0] == 0
    for rank in range(2):
        found = read_back(cli.dirs.base / "out" / f"rank_{rank}" / "gpt-8.ckpt")
        assert found == {"w": ("Float32", (8,), values.tobytes())}


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (("--files", "ckpt"), "--files requires --to DIR --format mindspore"),
        (("--to", "out", "--onto", "x"), "--onto requires --to DIR --format mindspore"),
        (("--to", "out", "--format", "mindspore", "--onto", "/nowhere"), "--onto /nowhere cannot be read"),
    ],
)
def test_contradictions_are_one_sentence(cli: Cli, arguments: tuple[str, ...], words: str) -> None:
    save_job(DirectoryTier(cli.dirs.durable, node="n0"), cli.dirs.shm, sample("dp2mp2"))
    code, out, err = cli("restore", "--job", "gpt", "--durable-dir", str(cli.dirs.durable), *arguments)
    assert (code, out) == (2, "")
    assert words in err
    assert not (cli.dirs.base / "out").exists()
