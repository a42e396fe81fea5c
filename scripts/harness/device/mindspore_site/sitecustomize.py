"""Install the simulated device right after MindSpore is imported. `mindspore_run` puts this directory on PYTHONPATH."""

from __future__ import annotations

import importlib
import json
import os

from scripts.harness._import_hook import after_import

if _options := os.environ.get("SIMULATED_MINDSPORE_DEVICE", ""):
    _BACKEND = "scripts.harness.device.mindspore_backend"
    after_import("mindspore", lambda: importlib.import_module(_BACKEND).install(**json.loads(_options)))
