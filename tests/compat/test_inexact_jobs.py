"""Older releases ignore the mark of an inexact job, and keep it."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.compat.node import Node
from tests.compat.release import RELEASES, Release, start_release
from tests.support.cli import Cli

ARCHIVE = Path(__file__).parent / "golden" / "archive-1" / "8bit"


@pytest.mark.full
@pytest.mark.timeout(600)
@pytest.mark.parametrize("old", RELEASES, ids=str)
def test_older_releases_restore_an_imported_archive(old: Release, cli: Cli, tmp_path: Path) -> None:
    with start_release(old, tmp_path) as zygote, Node(zygote, checkout=tmp_path) as node:
        where = ("--job", "new", "--durable-dir", str(node.dirs.durable))
        assert cli("import", str(ARCHIVE), *where)[0] == 0
        node.start()
        assert node.cli("restore --job new")["step"] == 8
        assert "inexact" in cli("list", *where)[1]
