"""Check the stored lossy export (marker version 1), and that it cannot be imported. Do not regenerate the file.

It is `baftd export --dtype bf16` of `save_sharded_job`.
"""

from __future__ import annotations

from pathlib import Path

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
