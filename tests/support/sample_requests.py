"""One valid message of every request type, including types that are added later."""

from __future__ import annotations

import contextlib
import io
import runpy
from functools import cache
from typing import Any

from msgspec.inspect import type_info

from scripts.harness.daemon import ROOT


@cache
def _sampler() -> Any:
    with contextlib.redirect_stdout(io.StringIO()):
        return runpy.run_path(str(ROOT / "tests" / "compat" / "programs" / "sample_messages.py"))["sample"]


def sample_request(kind: type) -> Any:
    """Return a message of type `kind` that has only its required fields."""
    return _sampler()(type_info(kind), full=False)
