"""Run a copy of this tree that stands in for a future release."""

from __future__ import annotations

import re
import shutil
from pathlib import Path

from scripts.harness.daemon import ROOT
from scripts.harness.zygote import Zygote
from tests.compat.release import start_zygote


def start_variant(directory: Path, *, version: str, protocol: int) -> Zygote:
    """Copy the daemon's package to `directory` with other numbers, and return a fork server that imports it."""
    shutil.copytree(ROOT / "baftd", directory / "baftd")
    for file, name, value in [("__init__.py", "__version__", version), ("protocol.py", "PROTOCOL", protocol)]:
        path = directory / "baftd" / file
        text, count = re.subn(rf"(?m)^{name} = .*$", f"{name} = {value!r}", path.read_text())
        assert count == 1
        path.write_text(text)
    return start_zygote(directory)
