"""Install the harness right after MindSpore is imported. `environment` puts this directory on PYTHONPATH."""

from __future__ import annotations

import importlib
import os

from scripts.harness._import_hook import after_import

if "SIMULATED_AUTO_PARALLEL" in os.environ:
    after_import("mindspore", lambda: importlib.import_module("scripts.harness.auto_parallel.backend").install())
