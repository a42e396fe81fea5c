"""Find replaced checkpoint methods, with the standard library's `json` package as the framework."""

from __future__ import annotations

import functools
from json import JSONDecoder
from typing import Any

import pytest

from baft_client.adapter.overrides import callable_name, describe_overrides


def describe(decoder: JSONDecoder) -> str:
    return describe_overrides(decoder, "^decode", ("json",))


def replacement(*args: Any) -> None:
    pass


def test_other_and_new_methods_are_not_reported() -> None:
    subclass = type("Subclass", (JSONDecoder,), {"raw_decode": replacement, "decode_twice": replacement})
    assert describe(JSONDecoder()) == describe(subclass()) == ""


def test_an_override_in_a_mixin_is_reported_even_if_it_wraps_the_original() -> None:
    mixin = type("Mixin", (), {"decode": functools.wraps(JSONDecoder.decode)(lambda *args: None)})
    assert describe(type("Subclass", (mixin, JSONDecoder), {})()).startswith("Subclass overrides decode(),")


@pytest.mark.parametrize("on_class", [False, True])
def test_a_patched_method_is_reported(monkeypatch: pytest.MonkeyPatch, on_class: bool) -> None:
    decoder = JSONDecoder()
    with monkeypatch.context() as patch:
        patch.setattr(JSONDecoder if on_class else decoder, "decode", replacement)
        message = describe(decoder)
    assert message.startswith("JSONDecoder overrides decode(),")


def test_callable_names() -> None:
    functions = (replacement, functools.partial(replacement, 1), JSONDecoder().decode, functools.lru_cache)
    assert list(map(callable_name, functions)) == ["replacement", "replacement", "JSONDecoder.decode", "lru_cache"]
