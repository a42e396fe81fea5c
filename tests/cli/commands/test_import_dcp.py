"""Test `baftd import` of DCP directories without torch: the round trip, damaged files and the allow-list."""

from __future__ import annotations

import io
import itertools
import os
import pickle
import zipfile
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from baftd.convert.dcp.archive import Archive, value_archive
from baftd.convert.dcp.metadata import Chunk, Item, encode_metadata
from baftd.convert.dcp.pickling import Call, Global, PersistentId, dumps, loads
from baftd.convert.dcp.reader import DcpDirectory
from baftd.convert.dcp.zip import write_zip
from baftd.errors import FormatError
from baftd.storage.filesystem.tier import DirectoryTier
from tests.support.cli import Cli
from tests.support.torch_saved import WEIGHT, local, save_ranks, save_sharded_job

EMBEDDING = "model.net.embed.weight"
SCHEDULER = {
    "last_epoch": 8,
    "milestones": {10: 1},
    "base_lrs": [0.1],
    "seen": {1, 2},
    "blob": b"\xff",
    "big": -(2**70),
}


class MakeDirectory:
    """Creates the directory "executed" if an unrestricted unpickler loads it."""

    def __reduce__(self) -> tuple[Any, ...]:
        return os.mkdir, ("executed",)


def export(cli: Cli, job: str, to: str, *arguments: str) -> Path:
    durable = ("--durable-dir", str(cli.dirs.durable))
    code, document = cli.json("restore", "--job", job, *durable, "--to", to, "--format", "dcp", *arguments)
    assert code == 0, document
    return Path(to)


@pytest.fixture
def saved(cli: Cli) -> Path:
    save_sharded_job(cli.dirs, extra={"lr": SCHEDULER})
    return export(cli, "gpt", "saved")


def run_import(cli: Cli, *arguments: str) -> tuple[int, dict[str, Any]]:
    return cli.json("import", "saved", "--job", "new", "--durable-dir", str(cli.dirs.durable), *arguments)


def refusal(cli: Cli, code: int, *arguments: str) -> str:
    actual, document = run_import(cli, *arguments)
    assert actual == code, document
    assert not DirectoryTier(cli.dirs.durable, node="n0").list("new")
    assert not Path("executed").exists()
    return f"{document['error']['message']} {document['error']['hint']}"


def contents(path: Path) -> dict[Any, Any]:
    directory = DcpDirectory(path)
    return {item.path: directory.read_value(item) for item in directory.items}


def edit(path: Path, key: str, change: Callable[[Item], Item | None]) -> None:
    items = [change(item) if item.key == key else item for item in DcpDirectory(path).items]
    (path / ".metadata").write_bytes(encode_metadata([item for item in items if item is not None]))


def archive_of(data_pickle: bytes, storage: bytes = b"") -> bytes:
    stream = io.BytesIO()
    with zipfile.ZipFile(stream, "w") as archive:
        archive.writestr("archive/data.pkl", data_pickle)
        archive.writestr("archive/data/0", storage)
    return stream.getvalue()


def replace_archive(path: Path, key: str, data: bytes) -> None:
    (path / "other.distcp").write_bytes(data)
    edit(path, key, lambda item: replace(item, chunks=(Chunk(item.chunks[0].box, "other.distcp", 0, len(data)),)))


@pytest.mark.parametrize("target", ["attach", "dcp"])
def test_an_export_survives_import_and_export(cli: Cli, saved: Path, target: str) -> None:
    code, document = run_import(cli, "--for", target)
    assert (code, document["step"]) == (0, 8)
    assert contents(export(cli, "new", "again")) == contents(saved)
    assert contents(saved)["model", "net.embed.weight"].data == WEIGHT.tobytes()


@pytest.mark.parametrize("protocol", range(pickle.HIGHEST_PROTOCOL + 1))
def test_metadata_that_names_another_callable_is_refused(cli: Cli, saved: Path, protocol: int) -> None:
    (saved / ".metadata").write_bytes(pickle.dumps(MakeDirectory(), protocol))
    assert ".metadata names 'posix.mkdir', which is not on the allow-list" in refusal(cli, 4)


@pytest.mark.parametrize("key", [EMBEDDING, "optimizer.param_groups.0.lr", "extra.lr.last_epoch", "step"])
def test_an_archive_that_names_another_callable_is_refused(cli: Cli, saved: Path, key: str) -> None:
    replace_archive(saved, key, archive_of(pickle.dumps(MakeDirectory(), 2)))
    assert f"{key} in saved/other.distcp names 'posix.mkdir'" in refusal(cli, 4)


@pytest.mark.parametrize(
    "name", ["builtins.getattr", "torch.load", "torch.storage._load_from_bytes", "collections.OrderedDict.fromkeys"]
)
def test_the_allow_list_matches_whole_names(name: str) -> None:
    with pytest.raises(FormatError, match="not on the allow-list"):
        loads(dumps(Global(name)), "test")


def test_a_tensor_cannot_extend_past_its_storage() -> None:
    storage = PersistentId(("storage", Global("torch.FloatStorage"), "0", "cpu", 4))
    tensor = Call("torch._utils._rebuild_tensor_v2", storage, 1, (2, 2), (2, 1), False, {})
    with pytest.raises(FormatError, match="needs 20 bytes, but its storage has 16"):
        Archive(archive_of(dumps(tensor), bytes(16)), "test").tensor()


@pytest.mark.parametrize("name", [".metadata", "__0_0.distcp"])
def test_a_missing_file_is_named(cli: Cli, saved: Path, name: str) -> None:
    (saved / name).unlink()
    assert f"saved/{name} is missing" in refusal(cli, 4)


@pytest.mark.parametrize("name", [".metadata", "__0_0.distcp"])
@pytest.mark.parametrize("fraction", [0, 0.5, 0.999])
def test_a_truncated_file_is_named(cli: Cli, saved: Path, name: str, fraction: float) -> None:
    os.truncate(saved / name, int((saved / name).stat().st_size * fraction))
    assert f"saved/{name} is truncated" in refusal(cli, 4)


def test_a_corrupt_tensor_is_refused_and_the_first_shard_is_removed(cli: Cli, saved: Path) -> None:
    file = saved / "__0_0.distcp"
    file.write_bytes(file.read_bytes().replace((-WEIGHT).tobytes(), WEIGHT.tobytes()))
    assert "exp_avg in saved/__0_0.distcp is malformed: BadZipFile: Bad CRC-32" in refusal(cli, 4)


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"file": "../outside"}, "outside its directory"),
        ({"box": ((0, 3), (0, 4))}, "is incomplete: the range"),
        ({"offset": -1}, "is malformed"),
    ],
)
def test_an_invalid_chunk_is_refused(cli: Cli, saved: Path, fields: dict[str, Any], message: str) -> None:
    edit(saved, EMBEDDING, lambda item: replace(item, chunks=(replace(item.chunks[0], **fields),)))
    assert message in refusal(cli, 4)


def test_damaged_metadata_never_raises_another_error(saved: Path) -> None:
    original = (saved / ".metadata").read_bytes()
    for position in range(0, len(original), 61):
        (saved / ".metadata").write_bytes(original[:position] + b"N" + original[position + 1 :])
        try:
            contents(saved)
        except FormatError:
            continue


def test_optimizer_state_with_parameter_indices_is_refused(cli: Cli, saved: Path) -> None:
    replace_archive(saved, "optimizer.param_groups.0.params", value_archive([0]))
    assert "get_state_dict()" in refusal(cli, 2)


def test_an_unknown_optimizer_needs_its_class(cli: Cli, saved: Path) -> None:
    edit(saved, "optimizer.param_groups.0.amsgrad", lambda item: replace(item, path=(*item.path[:-1], "rho")))
    assert "--optimizer-class" in refusal(cli, 2)
    assert run_import(cli, "--optimizer-class", "Lion")[0] == 0


def test_the_step_falls_back_to_the_update_count(cli: Cli, saved: Path) -> None:
    edit(saved, "step", lambda _: None)
    _, document = run_import(cli)
    assert (document["step"], any("update count" in note for note in document["notes"])) == (8, True)


def test_a_step_that_counts_from_zero_is_refused(cli: Cli, saved: Path) -> None:
    replace_archive(saved, "step", value_archive(7))
    assert "step is 7, but there were 8 updates" in refusal(cli, 2)


def test_a_job_without_an_optimizer_survives_export_and_import(cli: Cli) -> None:
    save_ranks(cli.dirs, [[local("model.weight", WEIGHT)]])
    export(cli, "gpt", "saved")
    assert run_import(cli)[1]["step"] == 8


def test_weights_alone_need_a_step(cli: Cli) -> None:
    save_sharded_job(cli.dirs)
    export(cli, "gpt", "saved", "--weights-only")
    assert "--step N" in refusal(cli, 2)
    assert "no optimizer state" in run_import(cli, "--step", "5")[1]["notes"][0]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("--model-key", "net"), "has no tensors under 'net'"),
        (("--optimizer-key", "optim"), "has no optimizer state under 'optim'"),
        (("--extra", "lr=scheduler"), "has no dict under 'scheduler'"),
        (("--strategy", "path"), "--strategy does not apply"),
        (("--for", "dcp", "--model-key", "model"), "--model-key does not apply"),
    ],
)
def test_invalid_options_are_refused(cli: Cli, saved: Path, arguments: tuple[str, ...], message: str) -> None:
    assert message in refusal(cli, 2, *arguments)


class _Unseekable(io.BytesIO):
    def seek(self, *_: int) -> int:
        raise OSError


def test_an_archive_has_the_bytes_that_zipfile_writes() -> None:
    blocks = [memoryview(b"abc"), memoryview(b"defgh")]
    written, expected = bytearray(), _Unseekable()
    size = write_zip(written.extend, {b"a/small": b"12", b"a/streamed": blocks, b"a/empty": b""})
    with zipfile.ZipFile(expected, "w") as archive:
        for name, data in {"a/small": b"12", "a/streamed": b"abcdefgh", "a/empty": b""}.items():
            with archive.open(zipfile.ZipInfo(name), "w") as record:
                record.write(data)
    assert (size, written) == (len(expected.getvalue()), expected.getvalue())


def _float_archive(offset: int, strides: tuple[int, int], values: bytes) -> bytes:
    storage = PersistentId(("storage", Global("torch.FloatStorage"), "0", "cpu", len(values) // 4))
    tensor = Call("torch._utils._rebuild_tensor_v2", storage, offset, WEIGHT.shape, strides, False, {})
    return archive_of(dumps(tensor), values)


@pytest.mark.parametrize("order", ["C", "F"])
def test_a_tensor_is_read_with_its_offset_and_strides(saved: Path, order: Any) -> None:
    rows, columns = WEIGHT.shape
    strides = (columns, 1) if order == "C" else (1, rows)
    replace_archive(saved, EMBEDDING, _float_archive(2, strides, bytes(8) + WEIGHT.tobytes(order)))
    assert contents(saved)["model", "net.embed.weight"].data == WEIGHT.tobytes()


def test_a_damaged_archive_is_refused_or_has_the_same_value() -> None:
    original = _float_archive(0, (WEIGHT.shape[1], 1), WEIGHT.tobytes())
    for position, byte in itertools.product(range(len(original)), (b"\x00", b"\xff")):
        try:
            value = Archive(original[:position] + byte + original[position + 1 :], "test").value()
        except FormatError:
            continue
        assert value.data == WEIGHT.tobytes()
