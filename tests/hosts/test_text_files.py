"""Read every kind of user-edited file in the encodings and line endings that editors produce."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from baftd.coordination.redis_link import Address
from baftd.errors import BaftError, UsageError
from baftd.formats.mindspore_strategy import parse_strategy
from baftd.formats.step_trace import parse_step_trace
from baftd.settings import load_settings
from baftd.storage.objectstore.credentials import AccessKeys, find_keys, find_region
from baftd.text.parsing import decode_text
from baftd.tools.plan.sources import layout_file, read_shapes
from baftd.wire.keys import load_keys, read_allowed
from scripts.harness.daemon import ROOT

KEY = "5a" * 32
REDIS = "rediss://127.0.0.1"
FILES: dict[str, tuple[str, Callable[[Path], object]]] = {
    "baftd.toml": ('copies = 2\ndurable_dir = "/données"\n', lambda path: load_settings(environ={}, files=[path])),
    "layout.toml": (
        'world = 2\norder = ["dp"]\naxes.dp = 2\n[[tensors]]\nname = "bias"\nshape = [8]\ndtype = "F16"\n',
        lambda path: layout_file(path).layout.encode(),
    ),
    "layout.json": (
        '{"world": 2, "order": ["dp"], "axes": {"dp": 2},\n"tensors": [{"name": "b", "shape": [8], "dtype": "F16"}]}\n',
        lambda path: layout_file(path).layout.encode(),
    ),
    "shapes.json": ('{\n"bias": [8]\n}\n', read_shapes),
    "strategy.json": (
        (ROOT / "tests/data/mindspore/dp1mp4_manual_json/strategy_0.json").read_text(),
        lambda path: parse_strategy(path.read_bytes(), path.name),
    ),
    "trace.csv": (
        "Computing,Communication(Not Overlapped),Free,Bubble\n6,3,1,2\n",
        lambda path: parse_step_trace(path.read_bytes(), path.name),
    ),
    "password": ("sécret\n", lambda path: Address.read(REDIS, path, None)),
    "node.key": (f"{KEY}\n", lambda path: load_keys(path.parent)),
    "allowed": (f"node-a {KEY}\n", read_allowed),
    "credentials": (
        "[default]\naws_access_key_id = A\naws_secret_access_key = B\n",
        lambda path: find_keys({"AWS_SHARED_CREDENTIALS_FILE": str(path)}),
    ),
    "config": ("[default]\nregion = eu-west-1\n", lambda path: find_region({"AWS_CONFIG_FILE": str(path)})),
}
ASCII_FORMATS = ("allowed", "credentials", "config")


def read(path: Path, data: bytes) -> object:
    path.write_bytes(data)
    path.chmod(0o600)
    return FILES[path.name][1](path)


@pytest.mark.parametrize("name", FILES)
def test_encoding_and_line_endings_do_not_change_the_result(tmp_path: Path, name: str) -> None:
    text = FILES[name][0]
    expected = read(tmp_path / name, text.encode())
    assert expected
    for encoding in ("utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"):
        for newline in ("\n", "\r\n", "\r"):
            assert read(tmp_path / name, text.replace("\n", newline).encode(encoding)) == expected, (encoding, newline)


@pytest.mark.parametrize("name", [name for name in FILES if name not in ASCII_FORMATS])
@pytest.mark.parametrize("tail", ["# 注释\n".encode("gbk"), "# note\n".encode("utf-16-le")], ids=["gbk", "mixed"])
def test_other_encodings_are_named_as_the_cause(tmp_path: Path, name: str, tail: bytes) -> None:
    with pytest.raises(BaftError, match=rf"{name}:.*UTF-8 encoding"):
        read(tmp_path / name, FILES[name][0].encode() + tail)


@pytest.mark.parametrize("name", ASCII_FORMATS)
def test_ascii_formats_tolerate_comments_in_other_encodings(tmp_path: Path, name: str) -> None:
    data = FILES[name][0].encode()
    assert read(tmp_path / name, "# 注释\n".encode("gbk") + data) == read(tmp_path / name, data)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be"])
@pytest.mark.parametrize("text", ["", "a", "é", "ab", "a\n", "é中", "a一", "a😀"])
def test_a_short_file_needs_no_mark(text: str, encoding: str) -> None:
    assert decode_text(text.encode(encoding), "f") == text


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be"])
@pytest.mark.parametrize("text", ["", "a", "一", "密码\n", "😀"])
def test_a_file_with_a_mark_may_begin_with_any_character(text: str, encoding: str) -> None:
    assert decode_text(f"\ufeff{text}".encode(encoding), "f") == text


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-be"])
def test_an_undecodable_file_is_located_but_not_quoted(encoding: str) -> None:
    with pytest.raises(UsageError, match="f:3: the file is not UTF-") as caught:
        decode_text("hunter2\r\n\n\ud800hunter2".encode(encoding, "surrogatepass"), "f")
    assert "hunter2" not in str(caught.value)


def test_key_list_concatenated_from_several_files(tmp_path: Path) -> None:
    lines = [f"a {KEY}\n".encode(), f"b {KEY[::-1]}\r\n".encode("utf-8-sig"), f"c {KEY}".encode("utf-16")]
    assert read(tmp_path / "allowed", b"".join(lines)) == (
        {KEY: "a", KEY[::-1]: "b"},
        ["line 3 has an invalid encoding: save the file as UTF-8"],
    )


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "latin-1"])
def test_certificate_with_a_comment(tmp_path: Path, encoding: str) -> None:
    (tmp_path / "ca.pem").write_text("# Autorité\r\n-----BEGIN CERTIFICATE-----\r\n", encoding)
    assert Address.read(REDIS, None, tmp_path / "ca.pem").ca == "# Autorit?\n-----BEGIN CERTIFICATE-----\n"


@pytest.mark.parametrize("text", ["", "-----BEGIN TRUSTED CERTIFICATE-----\n"])
def test_a_file_without_a_plain_certificate_is_refused(tmp_path: Path, text: str) -> None:
    (tmp_path / "ca.pem").write_text(text)
    with pytest.raises(UsageError, match="no certificate in plain PEM format"):
        Address.read(REDIS, None, tmp_path / "ca.pem")


@pytest.mark.parametrize("name", ["baftd.toml", "layout.toml", "layout.json"])
def test_invisible_space_is_named(tmp_path: Path, name: str) -> None:
    with pytest.raises(UsageError, match=r"Line 1 contains U\+00A0 NO-BREAK SPACE"):
        read(tmp_path / name, FILES[name][0].replace(" ", "\u00a0").encode())


def test_aws_values_with_quotes_and_comments(tmp_path: Path) -> None:
    data = b'[default]\naws_access_key_id = "A"  # staging\naws_secret_access_key = #b;c"\n'
    assert read(tmp_path / "credentials", data) == AccessKeys("A", '#b;c"')


def test_profile_with_title_rows_and_uppercase_header(tmp_path: Path) -> None:
    path, text = tmp_path / "trace.csv", FILES["trace.csv"][0]
    edited = "sep=;\nRun 7, rank 0\n" + text.upper().replace(",", ";")
    assert read(path, edited.encode()) == read(path, text.encode())
    with pytest.raises(BaftError, match="line 4: Computing is 'x'"):
        read(path, edited.replace("6", "x").encode())
