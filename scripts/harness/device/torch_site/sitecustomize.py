"""Install the simulated device right after torch is imported. `torch_run` puts this directory on PYTHONPATH."""

from __future__ import annotations

import importlib
import json
import os
from typing import Any

from scripts.harness._import_hook import after_import


def _install(options: dict[str, Any]) -> None:
    """Install the device from the libraries that are cached in the runner's temporary directory."""
    import tempfile

    previous, tempfile.tempdir = tempfile.tempdir, os.environ["SIMULATED_TORCH_CACHE"]
    try:
        importlib.import_module("scripts.harness.device.torch_backend").install(**options)
    finally:
        tempfile.tempdir = previous


if _options := os.environ.get("SIMULATED_TORCH_DEVICE", ""):
    after_import("torch", lambda: _install(json.loads(_options)))
