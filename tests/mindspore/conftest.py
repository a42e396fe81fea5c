"""MindSpore is installed for these tests, or they are skipped and say so. Those of devices do without it."""

from __future__ import annotations

import importlib.util
from collections.abc import Iterator

import pytest

from tests.support.fakes.device import built
from tests.support.rank_launch import Launcher


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Those that ask for `launcher` start processes that import MindSpore."""
    if importlib.util.find_spec("mindspore") is None:
        missing = pytest.mark.skip(reason="MindSpore is not installed")
        for item in items:
            if "launcher" in getattr(item, "fixturenames", ()):
                item.add_marker(missing)


@pytest.fixture(scope="package")
def launcher() -> Iterator[Launcher]:
    """MindSpore, imported once for all starts."""
    with Launcher("mindspore") as made:
        yield made


@pytest.fixture(scope="session")
def library(tmp_path_factory: pytest.TempPathFactory) -> str:
    """The runtime library of a device that `fake_device.c` stands for."""
    return built(tmp_path_factory.mktemp("device"))
