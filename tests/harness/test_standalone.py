"""Check that the scripts work without pytest and the tests directory."""

from __future__ import annotations

import re
import unittest

import pytest

from scripts.harness import redis_server
from scripts.harness.daemon import ROOT
from scripts.harness.zygote import PRELOAD


def test_scripts_do_not_import_test_code() -> None:
    test_import = re.compile(r"^\s*(from|import) (pytest|tests)\b", re.MULTILINE)
    assert [path.name for path in (ROOT / "scripts").rglob("*.py") if test_import.search(path.read_text())] == []
    assert [name for name in PRELOAD if name.startswith("tests.")] == []


@pytest.mark.parametrize(("ci", "error"), [("", unittest.SkipTest), ("1", AssertionError)])
def test_missing_redis_skips_locally_and_fails_in_ci(
    ci: str, error: type[Exception], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(redis_server, "binary", lambda: None)
    monkeypatch.setenv("CI", ci)
    with pytest.raises(error, match="no Redis server found"):
        redis_server.needs_server()
