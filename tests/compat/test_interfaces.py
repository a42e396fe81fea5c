"""Compare the Python API, flags, settings, wire messages and JSON documents with the release. Additions pass."""

from __future__ import annotations

import importlib.util
from collections.abc import Container, Iterator
from typing import Any

import msgpack
import pytest

from baftd.wire import codec
from tests.compat.documents import collect_documents
from tests.compat.node import GOLDEN, PROGRAMS, Node, read_golden

pytestmark = pytest.mark.timeout(600)

CHANGED_DEFAULTS = ("setting audit",)
TEXT_AND_TIMING_KEYS = {"message", "hint", "reason", "lines", "notes", "passed_over", "seconds", "estimate_seconds"}
REPRODUCIBLE_KINDS = {"checkpoints", "checkpoint", "verification", "restore_plan", "export", "error"}


def differences(old: Any, new: Any, path: str, *, values: bool = True, ignore: Container = ()) -> Iterator[str]:
    """Yield each key of `old` that `new` lacks or changes. Without `values`, and under `ignore` keys, compare types."""
    if isinstance(old, dict) and isinstance(new, dict):
        for key in old:
            if key in new:
                exact = values and key not in ignore
                yield from differences(old[key], new[key], f"{path}.{key}", values=exact, ignore=ignore)
            else:
                yield f"{path}.{key} is missing"
    elif isinstance(old, list) and isinstance(new, list):
        if (values and len(old) != len(new)) or (old and not new):
            yield f"{path} had {len(old)} items, now {len(new)}"
        for index, pair in enumerate(zip(old, new, strict=False)):
            yield from differences(*pair, f"{path}[{index}]", values=values, ignore=ignore)
    elif old != new and (values or (old is not None and _json_type(old) is not _json_type(new))):
        yield f"{path} was {old!r}, now {new!r}"


def _json_type(value: Any) -> type:
    return float if type(value) is int else type(value)


def api_breaks(old: dict[str, Any], new: dict[str, Any]) -> Iterator[str]:
    """Yield the changes to one entry of `describe_api.py` that can break a caller."""
    for key, before in old.items():
        after = new.get(key, type(before)())
        if key == "required":
            compatible = set(after) <= set(before) <= {*after, *new.get("optional", ())}
        elif key == "positional":
            compatible = after[: len(before)] == before
        elif key == "choices":  # empty: any value is accepted
            compatible = not after or (bool(before) and set(before) <= set(after))
        elif isinstance(before, list):
            compatible = set(before) <= set(after)
        else:
            compatible = not any(differences(before, after, key))
        if not compatible:
            yield f"{key} was {before!r}, now {after!r}"


@pytest.mark.parametrize("component", ["core", "torch", "mindspore"])
def test_public_api_is_backward_compatible(component: str) -> None:
    if component != "core" and importlib.util.find_spec(component) is None:
        pytest.skip(f"{component} is not installed")
    released = read_golden(f"api-{component}")
    for name in released.keys() & CHANGED_DEFAULTS:
        del released[name]["default"]
    with Node() as node:
        current = node.run_python(PROGRAMS / "describe_api.py", component)
    assert sorted(released.keys() - current.keys()) == []
    broken = [f"{name}: {change}" for name, old in released.items() for change in api_breaks(old, current[name])]
    assert not broken, "\n".join(broken)


@pytest.mark.parametrize(
    ("change", "breaks"),
    [
        ({"positional": ["a", "b", "c"], "optional": {"b": "1", "c": "None"}}, False),
        ({"required": ["a"], "optional": {"b": "1", "job": "None"}}, False),
        ({"positional": ["a", "c", "b"]}, True),
        ({"required": ["a", "job", "c"]}, True),
        ({"required": ["a"]}, True),
        ({"optional": {"b": "2"}}, True),
        ({"optional": {}}, True),
    ],
)
def test_api_comparison_accepts_only_additions(change: dict[str, Any], breaks: bool) -> None:
    old = {"positional": ["a", "b"], "required": ["a", "job"], "optional": {"b": "1"}}
    assert any(api_breaks(old, old | change)) == breaks


def test_released_wire_messages_round_trip_with_all_fields() -> None:
    broken = []
    for name, text in read_golden("wire").items():
        data = bytes.fromhex(text)
        message = getattr(codec, f"decode_{name.split()[0]}")([data])
        broken += differences(msgpack.unpackb(data), msgpack.unpackb(codec.encode(message)), name)
    assert not broken, "\n".join(broken)


def test_json_documents_keep_their_keys_and_values() -> None:
    with Node() as node:
        current = collect_documents(node, GOLDEN)
    broken = []
    for command, old in read_golden("documents").items():
        new = current[command]
        assert (new["version"], new["kind"]) == (old["version"], old["kind"]), new
        broken += differences(old, new, command, values=old["kind"] in REPRODUCIBLE_KINDS, ignore=TEXT_AND_TIMING_KEYS)
    assert not broken, "\n".join(broken)
