"""Exchange checkpoint files between baftd and MindSpore in both directions, and compare their resharding."""

from __future__ import annotations

import importlib.util
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest

from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.convert.mindspore import exporter
from baftd.convert.mindspore.exporter import export_mindspore
from baftd.convert.shard_files import ShardLocation, durable_shards
from baftd.storage.filesystem.tier import DirectoryTier
from tests.support.images import make_slot, save
from tests.support.mindspore_samples import sample
from tests.support.mindspore_saved import global_tensors, local_shards, read_back, save_job
from tests.support.mindspore_tools import MindSporeTools

pytestmark = pytest.mark.skipif(importlib.util.find_spec("mindspore") is None, reason="MindSpore is not installed")


@pytest.fixture(scope="module")
def mindspore(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MindSporeTools]:
    with MindSporeTools(tmp_path_factory.mktemp("mindspore")) as tools:
        yield tools


def images_of(base: Path, name: str) -> list[ShardLocation]:
    """A sample job, saved."""
    tier = DirectoryTier(base / "durable", node="n0")
    return durable_shards(tier, "gpt", save_job(tier, base, sample(name)).checkpoint)


def strategies(base: Path, name: str) -> Path:
    """The strategy files that MindSpore wrote for a sample job."""
    folder = base / "onto"
    folder.mkdir()
    job = sample(name)
    for rank, data in job.files.items():
        (folder / f"strategy_rank_{rank}{Path(job.sources[rank]).suffix}").write_bytes(data)
    return folder


@pytest.mark.slow
@pytest.mark.parametrize(
    ("saved", "onto"), [("dp4pp2_opt_all", "dp2mp4pp2"), ("dp2mp4_opt_shard4", "dp2mp2pp2_opt_all_zero1")]
)
@pytest.mark.sample(1)
def test_cut_anew_as_mindspore_does_it(tmp_path: Path, mindspore: MindSporeTools, saved: str, onto: str) -> None:
    """Slice for slice what `transform_checkpoints` makes of the files that each rank had."""
    images = images_of(tmp_path, saved)
    before, after, theirs = tmp_path / "before", tmp_path / "after", tmp_path / "theirs"
    export_mindspore(images, before, "gpt-7")
    export_mindspore(images, after, "gpt-7", onto=strategies(tmp_path, onto))
    files = [f"rank_{rank}/gpt-7.ckpt" for rank in range(sample(onto).world)]
    for folder in (before, after):
        mindspore("merge", str(folder / "strategy"), f"{folder}.ckpt")
    mindspore("transform", str(before), str(theirs), f"{before}.ckpt", f"{after}.ckpt")
    ours = mindspore("load", *(str(after / file) for file in files))
    made = mindspore("load", *(str(theirs / f"rank_{rank}/t{rank}.ckpt") for rank in range(len(files))))
    values = global_tensors(sample(onto))
    for rank, (mine, other) in enumerate(zip(ours.values(), made.values(), strict=True)):
        assert mine == other
        assert mine.keys() == {*local_shards(sample(onto), values, rank), "global_step"}


@pytest.mark.full
def test_whole_tensors_as_mindspore_puts_them_together(tmp_path: Path, mindspore: MindSporeTools) -> None:
    """`unified_safetensors` reads our files by our strategy files."""
    images = images_of(tmp_path, "dp4pp2_opt_all")
    export_mindspore(images, tmp_path / "out", "gpt-7", safetensors=True)
    merged = str(tmp_path / "merged.ckpt")
    mindspore("merge", str(tmp_path / "out" / "strategy"), merged)
    unified = mindspore("unify", str(tmp_path / "out"), merged, str(tmp_path / "unified"))
    found = {name: bytes.fromhex(data) for file in unified.values() for name, (_, _, data) in file.items()}
    expected = {name: value.tobytes() for name, value in global_tensors(sample("dp4pp2_opt_all")).items()}
    assert {name: found[name] for name in expected} == expected


ODD = {
    "half": ("BFloat16", [1.5, -2.0, 3.25]),
    "whole": ("Int8", [[1, -2], [3, 4]]),
    "flag": ("Bool", [1, 0, 1]),
    "packed": ("Int4", [[1, 2, 3], [4, 5, 6]]),
    "scalar": ("Float32", 0.5),
    "counter": ("Int64", [7]),
    "global_step": ("Int32", [7]),
}


def test_all_types_go_both_ways(tmp_path: Path, mindspore: MindSporeTools, monkeypatch: pytest.MonkeyPatch) -> None:
    """What MindSpore saved is read, and written again so that MindSpore loads the same, also in several records."""
    from baftd.checkpoint.model.ids import CheckpointId
    from baftd.convert.importer import import_checkpoint
    from baftd.convert.mindspore.importer import build_shards, opened_checkpoints
    from tests.support.images import token

    monkeypatch.setattr(exporter, "RECORD_BYTES", 8)
    files = {
        "a.ckpt": {"crc_check": True, "append_dict": {"epoch_num": 3, "note": "text"}},
        "b.ckpt": {},
        "c.safetensors": {"format": "safetensors", "crc_check": True},
    }
    loaded = {}
    for file, options in files.items():
        # MindSpore fails to make the CRC of a BFloat16 in this format.
        values = {name: one for name, one in ODD.items() if name != "half" or file != "c.safetensors"}
        mindspore("save", str(tmp_path / file), values, options)
        (loaded[file],) = mindspore("load", str(tmp_path / file)).values()
    written = []
    for number, file in enumerate(files):
        tier = DirectoryTier(tmp_path / f"durable-{number}", node="n0")
        with opened_checkpoints([tmp_path / file]) as opened:
            opened[0].check()
            shards, left_out = build_shards(opened, None)
            assert left_out == (["note", "epoch_num"] if file == "a.ckpt" else [])
            found = import_checkpoint(
                tier, "odd", CheckpointId(1, 7), shards, token=token(1), parent=None, progress=lambda _: None
            )
        images = durable_shards(tier, "odd", found.checkpoint)
        for safetensors in (False, True):
            out = tmp_path / f"out-{number}-{safetensors}"
            export_mindspore(images, out, "odd-7", safetensors=safetensors)
            written.append((file, str(next((out / "rank_0").iterdir()))))
    again = mindspore("load", *(path for _, path in written))
    for file, path in written:
        before = {name: one for name, one in loaded[file].items() if name in ODD}
        assert again[path] == before
        ours = {name: [dtype, list(shape), data.hex()] for name, (dtype, shape, data) in read_back(Path(path)).items()}
        assert ours == before
    assert loaded["a.ckpt"].keys() == {*ODD, "epoch_num"}


@pytest.mark.full
def test_a_job_of_another_framework(tmp_path: Path, mindspore: MindSporeTools) -> None:
    """Types that MindSpore does not load are kept as bytes, ranges that no strategy describes as whole tensors."""
    values = np.arange(10, dtype=np.float32).reshape(5, 2)
    own = [
        TensorEntry("model.tiny", "F8_E4M3", (3,), 3, aliases=("model.tied",)),
        TensorEntry("model.complex", "C64", (2,), 16),
        TensorEntry("model.nothing", "F32", (0, 3), 0),
    ]
    slots = []
    for rank, rows in enumerate([(0, 3), (3, 5)]):
        part = values[slice(*rows)]
        entries = [*own, TensorEntry("model.w", "F32", part.shape, part.nbytes, "stable", (5, 2), (rows, (0, 2)))]
        contents = {"model.w": part.tobytes(), "model.complex": bytes(range(16)), "model.tiny": b"abc"}
        slots.append(make_slot(tmp_path, rank=rank, world=2, entries=entries, contents=contents))
    tier = DirectoryTier(tmp_path / "durable", node="n0")
    result = export_mindspore(durable_shards(tier, "gpt", save(tier, slots).checkpoint), tmp_path / "out", "gpt-8")
    loaded = mindspore("load", *(str(path) for path in result.files))
    assert len(loaded) == 2
    for file in loaded.values():
        assert file == {
            "model.w": ["Float32", [5, 2], values.tobytes().hex()],
            "model.tiny": ["UInt8", [3], b"abc".hex()],
            "model.tied": ["UInt8", [3], b"abc".hex()],
            "model.complex": ["UInt8", [2, 8], bytes(range(16)).hex()],
        }
    notes = " ".join(result.notes)
    assert "Exported in full to each rank that held a shard" in notes
    assert "Stored as bytes (UInt8), because MindSpore cannot load their dtypes: model.complex, model.tiny" in notes
    assert "does not support empty parameters: model.nothing" in notes
