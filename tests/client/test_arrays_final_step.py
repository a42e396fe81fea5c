"""The final checkpoint of NumPy arrays holds the last step as it was at `step()`, or else an earlier step."""

from __future__ import annotations

import numpy as np
import pytest

from baft_client import attach_arrays
from scripts.harness.daemon import Daemon, RunDirs


@pytest.mark.parametrize(("on_demand", "engine"), [("true", "auto"), ("true", "python"), ("false", "auto")])
def test_changes_after_the_last_step_are_not_saved(run_dirs: RunDirs, on_demand: str, engine: str) -> None:
    with Daemon(run_dirs, interval="1000 steps", durable_dir=str(run_dirs.durable)):
        for changed, step in {"counts": 3, "weights": 1, "flag": 1}.items():
            arrays = {"weights": np.zeros(999), "flag": np.zeros(1, np.uint8), "counts": np.zeros(50)}
            fetched: list[int] = []
            settings = run_dirs.settings(on_demand=on_demand, engine=engine)
            options = {"extra": {"fetched": fetched}, "volatile": ("counts",), "settings": settings}
            with attach_arrays(changed, arrays, **options) as ckpt:
                for number in range(ckpt.resume(), 3):
                    fetched.append(number)
                    with ckpt.update():
                        for array in arrays.values():
                            array += 1
                    ckpt.step()
                    if not number:
                        ckpt.save()
                fetched.append(3)
                arrays[changed][...] = 77
            with attach_arrays(changed, arrays, **options) as ckpt:
                assert ckpt.resume() == step
                assert ckpt.extra_restored == {"fetched": list(range(step))}
                assert all((array == step).all() for array in arrays.values())
