"""Run a script of `unmodified/` in a zygote's child, with the auto-attach hooks if its environment asks for them."""

from __future__ import annotations

import os
import runpy
import sys
from pathlib import Path

from baftd.bootstrap import _baftd_hooks
from tests.support.framework_jobs import options

SCRIPTS = Path(__file__).with_name("unmodified")


def main() -> None:
    given = options()
    os.chdir(given["directory"])
    sys.argv = [str(SCRIPTS / f"{given['script']}_script.py")]
    sys.path.insert(0, str(SCRIPTS))
    _baftd_hooks.install()
    runpy.run_path(sys.argv[0], run_name="__main__")
