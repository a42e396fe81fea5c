"""Fixtures for the MindSpore tests. Tests that need MindSpore are skipped without it; device tests do not need it."""

from __future__ import annotations

import importlib.util
from collections.abc import Iterator

import pytest

from tests.support.fakes.device import build_library
from tests.support.rank_launch import Launcher


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Skip the tests that use `launcher` if MindSpore is missing, since their processes import it."""
    if importlib.util.find_spec("mindspore") is None:
        missing = pytest.mark.skip(reason="MindSpore is not installed")
        for item in items:
            if "launcher" in getattr(item, "fixturenames", ()):
                item.add_marker(missing)


@pytest.fixture(scope="package")
def launcher() -> Iterator[Launcher]:
    """Yield a launcher that imports MindSpore once for all jobs."""
    with Launcher("mindspore") as made:
        yield made


@pytest.fixture(scope="session")
def library(tmp_path_factory: pytest.TempPathFactory) -> str:
    """Build the fake runtime library from `fake_device.c`."""
    return build_library(tmp_path_factory.mktemp("device"))
