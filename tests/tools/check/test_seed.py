"""`--seed` seeds each framework when it is imported, and keeps the seeds that the script has set."""

from __future__ import annotations

import os
import random
import subprocess
import sys
from importlib.util import find_spec

import pytest

from baftd.bootstrap._baftd_seed import SEED_VARIABLE
from baftd.run.auto_attach import AutoAttach


@pytest.mark.full
@pytest.mark.parametrize(("package", "read", "seed"), [("torch", "initial_seed", 9), ("mindspore", "get_seed", 7)])
def test_a_framework_is_seeded_under_auto_attach(package: str, read: str, seed: int, tmp_path) -> None:
    if find_spec(package) is None:
        pytest.skip(f"{package} is not installed")
    auto_attach = AutoAttach("job", tmp_path)
    env = auto_attach.environment({**os.environ, SEED_VARIABLE: "7", "RANK": "2"})
    code = f"import random; random.seed(3); import {package}; print({package}.{read}(), random.random())"
    output = subprocess.check_output([sys.executable, "-c", code], env=env, text=True, timeout=250)
    assert output.split() == [str(seed), str(random.Random(3).random())]
    assert package in auto_attach.report().imported
