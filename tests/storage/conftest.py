"""Directories for tests of the durable tier."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from baftd.storage.base.interface import Tier
from baftd.storage.filesystem.tier import DirectoryTier
from baftd.storage.objectstore.tier import ObjectTier


@pytest.fixture(scope="session", autouse=True)
def _start_object_library(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Open the library's process-wide file descriptors before the leak check counts them."""
    ObjectTier(f"file://{tmp_path_factory.mktemp('objects')}", node="n0").jobs()


@pytest.fixture(params=["directory", "objects"])
def any_tier(request: pytest.FixtureRequest, disk: Path) -> Tier:
    """Return each kind of tier, with its files in `disk`."""
    return DirectoryTier(disk, node="n0") if request.param == "directory" else ObjectTier(f"file://{disk}", node="n0")


@pytest.fixture
def shm() -> Iterator[Path]:
    """A directory on tmpfs, for slots."""
    with tempfile.TemporaryDirectory(prefix=f"baftd-test-{os.getpid()}-", dir="/dev/shm") as directory:
        yield Path(directory)


@pytest.fixture
def disk() -> Iterator[Path]:
    """A directory on the disk of /tmp, for checkpoints."""
    with tempfile.TemporaryDirectory(prefix="baftd-test-") as directory:
        yield Path(directory)
