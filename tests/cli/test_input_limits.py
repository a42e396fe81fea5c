"""Input beyond the limits gets a short refusal, and input within them is read."""

from __future__ import annotations

import json
import os
import pickle
import threading
from pathlib import Path
from typing import Any

import pytest

from baftd import limits
from baftd.convert.dcp.pickling import loads
from baftd.errors import FormatError, UsageError
from baftd.formats.mindformers import parse_metadata
from baftd.system import input_files
from baftd.text.parsing import parse_json, parse_toml
from tests.support.cli import Cli

RULE = {"name": "t", "shape": [8], "dtype": "F32"}


def refusal(cli: Cli, *arguments: str) -> str:
    code, _, error = cli(*arguments)
    assert code in (2, 4), error
    assert len(error) < 1000
    return " ".join(error.split())


def import_refusal(cli: Cli, location: str) -> str:
    return refusal(cli, "import", location, "--job", "j", "--durable-dir", str(cli.dirs.durable))


def make_sparse(path: Path, size: int, start: bytes = b"") -> None:
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(start)
    os.truncate(path, size)


TEXTS = {
    "arrays": ("clients = " + "[" * 5000 + "]" * 5000, "32 levels"),
    "padded arrays": ("clients = " + '[[], "]", ' * 5000, "32 levels"),
    "dotted key": ("a . " * 50_000 + "a = 1", "32 levels"),
    "quoted key": ("[" + '"a".' * 50_000 + "a]", "32 levels"),
    "escaped key": ('"\\"".' * 50_000 + "a = 1", "32 levels"),
    "unfinished key": ("a = {" + "'a'." * 200_000, "32 levels"),
    "header and key": ("[" + "a." * 20 + "a]\n" + "a." * 20 + "a = 1", "32 levels"),
    "mixed nesting": ("a = " + "{a.a.a.a = " * 20 + "1" + "}" * 20, "32 levels"),
    "decimal integer": ("world = [-" + "9" * 500_000 + "]", "1,024 characters"),
    "fraction": ("world = 0." + "9" * 500_000, "1,024 characters"),
    "integer": ("world = 0x" + "f" * 6000, "1,024 characters"),
}


@pytest.mark.parametrize("name", TEXTS)
@pytest.mark.parametrize("command", [("config", "show"), ("plan", "--layout", "baftd.toml")])
def test_toml_beyond_a_limit_is_refused(cli: Cli, name: str, command: tuple[str, ...]) -> None:
    Path("baftd.toml").write_text(TEXTS[name][0])
    assert TEXTS[name][1] in refusal(cli, *command)


@pytest.mark.parametrize("value", ["1" + " " * 60_000 + "!", "9" * 60_000, "x " * 250_000], ids=len)
@pytest.mark.parametrize("name", ["node", "durable_every", "memory_limit", "durable_keep"])
def test_a_long_value_is_not_repeated(cli: Cli, monkeypatch: pytest.MonkeyPatch, name: str, value: str) -> None:
    monkeypatch.setenv(f"BAFTD_{name.upper()}", value)
    assert name.upper() in refusal(cli, "config", "show")


def test_brackets_and_dots_in_strings_and_comments_are_not_nesting() -> None:
    noise = "[{." * 100
    text = f"# {noise}\na = \"\\\"{noise}\\\\\"\nb = '{noise}'\nc = '''\n'{noise}''''\n"
    assert parse_toml(text, "f") == {"a": f'"{noise}\\', "b": noise, "c": f"'{noise}'"}
    value = {"a\\": f'"{noise}', "": ["", noise]}
    assert parse_json(json.dumps(value), "f") == value


def test_a_name_with_many_dots_and_a_long_password_are_read() -> None:
    values = {"name": "layers.0." * 25, "redis": f"redis://:{'5a' * 1000}@host"}
    assert parse_toml("".join(f'{key} = "{value}"\n' for key, value in values.items()), "f") == values


@pytest.mark.parametrize("depth", [40, 900, 100_000])
def test_deep_json_is_refused_whether_or_not_the_parser_overflows(cli: Cli, depth: int) -> None:
    Path("a.json").write_text('{"world": ' + "[" * depth + "]" * depth + "}")
    assert "32 levels" in refusal(cli, "plan", "--layout", "a.json")


def test_deep_mindformers_metadata_is_refused() -> None:
    with pytest.raises(FormatError, match="nested too deeply"):
        parse_metadata(b'{"unknown": ' + b"[" * 1_000_000, "metadata.json")


def test_json_may_nest_exactly_to_the_limit() -> None:
    text = "[" * limits.MAX_NESTING + "]" * limits.MAX_NESTING
    assert parse_json(text, "f") == json.loads(text)
    with pytest.raises(UsageError, match="32 levels"):
        parse_json(f'{{"a": {text}}}', "f")


@pytest.mark.parametrize(
    ("change", "cause"),
    [
        ({"shape": [1] * 1000}, "1,000 dimensions"),
        ({"shape": [10**2000]}, "1,024 characters"),
        ({"name": "t{i}", "each": {"i": 2000}, "private": True}, "too many tensors"),
        ({"name": "x y" * 100_000, "dtype": ""}, "`dtype` is empty"),
        ({"ranks": {",".join(["0-65535"] * 10_000): ":"}}, "names a rank twice"),
    ],
)
def test_a_declaration_beyond_a_limit_is_refused(cli: Cli, change: dict[str, Any], cause: str) -> None:
    Path("a.json").write_text(json.dumps({"world": 65536, "tensors": [RULE | change]}))
    assert cause in refusal(cli, "plan", "--layout", "a.json")


def test_ranges_are_counted_before_they_are_built(cli: Cli) -> None:
    rules = [RULE | {"name": f"t{i}", "shape": [65536, i + 1], "split": {"0": "dp"}} for i in range(200)]
    Path("a.json").write_text(json.dumps({"world": 65536, "axes": {"dp": 65536}, "tensors": rules}))
    assert "too many ranges" in refusal(cli, "plan", "--layout", "a.json")


@pytest.mark.parametrize(
    ("text", "hint"),
    [("", "is empty"), ("```json\n{}\n```", "Markdown"), ('{"a": 1,\n}', "no comma"), ("// a\n{}", "no comments")],
)
def test_a_common_syntax_error_gets_a_hint(cli: Cli, text: str, hint: str) -> None:
    Path("a.json").write_text(text)
    assert hint in refusal(cli, "plan", "--layout", "a.json")


def test_sparse_files_are_refused_by_their_size(cli: Cli) -> None:
    make_sparse(Path("dcp/.metadata"), 1 << 34)
    assert "2,048 MiB" in import_refusal(cli, "dcp")
    assert "256 MiB" in refusal(cli, "plan", "--layout", "dcp/.metadata")
    make_sparse(Path("a.safetensors"), 1 << 34, (1 << 33).to_bytes(8, "little"))
    assert "100,000,000" in import_refusal(cli, "a.safetensors")


def test_an_endless_device_and_a_pipe_without_a_writer_are_refused(cli: Cli) -> None:
    os.mkfifo("pipe.toml")
    assert "nothing writes to" in refusal(cli, "plan", "--layout", "pipe.toml")
    Path("baftd.toml").symlink_to("/dev/zero")
    assert "larger than 1 MiB" in refusal(cli, "config", "show")


def test_a_pipe_is_read_until_its_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    reader, writer = os.pipe()
    path = Path(f"/dev/fd/{reader}")
    with monkeypatch.context() as patch:
        patch.setattr(input_files, "_STREAM_TIMEOUT", 0.05)
        os.write(writer, b"never finished")
        with pytest.raises(UsageError, match="did not end"):
            input_files.read_input(path, limits.SETTINGS_FILE)
    os.write(writer, b"secret")
    closer = threading.Timer(0.05, os.close, [writer])
    closer.start()
    assert input_files.read_input(path, limits.SETTINGS_FILE).endswith(b"secret")
    closer.join()
    os.close(reader)


PICKLES = {
    "nested key": (b"\x80\x02})" + b"\x85" * 200_000 + b"Ns.", "100 levels"),
    "marks": (b"\x80\x02" + b"(" * 200_000, "100 levels"),
    "doubling key": (b"\x80\x02})" + b"q\x00h\x00\x86" * 60 + b"Ns.", "repeats values"),
    "memo index": (b"\x80\x02Nr\xff\xff\xff\x7f.", "not the metadata"),
    "length": (b"\x80\x04\x8e" + (1 << 60).to_bytes(8, "little"), "truncated"),
    "cycle": (b"\x80\x02]q\x00h\x00a.", "contains itself"),
}


@pytest.mark.parametrize("name", PICKLES)
def test_a_pickle_bomb_is_refused(cli: Cli, name: str) -> None:
    Path("dcp").mkdir()
    Path("dcp/.metadata").write_bytes(PICKLES[name][0])
    assert PICKLES[name][1] in import_refusal(cli, "dcp")


@pytest.mark.parametrize("protocol", [2, 4, 5])
def test_plain_data_with_shared_values_is_read(protocol: int) -> None:
    shared = {"lr": 0.1, "betas": (0.9, 0.99), "on": True, "big": -(2**70), "none": None}
    value = {"groups": [shared] * 2000, (1, 2, 3, 4): "é" * 300, "empty": [(), [], {}]}
    assert loads(pickle.dumps(value, protocol), "f") == value
    with pytest.raises(FormatError, match="truncated"):
        loads(pickle.dumps(value, protocol)[:-1], "f")
