"""Check the stored lossy export (marker version 1), and that no release resumes from it. Do not regenerate the file.

It is `baftd export --dtype bf16` of `save_sharded_job`.
"""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from tests.compat.node import Node
from tests.compat.release import RELEASES, Release, start_release
from tests.support.cli import Cli
from tests.support.torch_saved import save_sharded_job

GOLDEN = Path(__file__).parent / "golden" / "lossy-1" / "model.safetensors"


def test_an_export_equals_the_stored_one(cli: Cli) -> None:
    save_sharded_job(cli.dirs)
    assert (
        cli("export", "--job", "gpt", "--durable-dir", str(cli.dirs.durable), "--to", "out", "--dtype", "bf16")[0] == 0
    )
    assert Path("out/model.safetensors").read_bytes() == GOLDEN.read_bytes()


def test_import_refuses_it(cli: Cli) -> None:
    code, _, error = cli("import", str(GOLDEN), "--job", "new", "--step", "8", "--durable-dir", str(cli.dirs.durable))
    assert (code != 0, "it is a lossy export" in error) == (True, True)


@pytest.mark.full
@pytest.mark.timeout(600)
@pytest.mark.parametrize("old", RELEASES, ids=str)
def test_older_releases_neither_import_nor_resume_it(old: Release, tmp_path: Path) -> None:
    with start_release(old, tmp_path) as zygote, Node(zygote, checkout=tmp_path) as node:
        node.start()
        assert "lossy export" in node.cli(f"import {GOLDEN} --job gpt --step 8", check=False)["error"]["message"]
        shutil.copytree(GOLDEN.parent, node.dirs.durable / "gpt" / "step-8.e1")
        assert node.cli("restore --job gpt --dry-run", check=False)["error"]["exit_code"] == 3
