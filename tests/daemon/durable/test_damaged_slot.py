"""Test that damage to a slot does not outlive the durable write that finds it."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

import numpy as np

from baft_client import attach_arrays
from baftd.errors import BaftError
from scripts.harness.daemon import Daemon, RunDirs
from scripts.harness.zygote import Zygote
from tests.support.idle_job import MIB, slot_files

SLOTS = 3


def test_the_trainer_rewrites_a_frozen_tensor_after_a_failed_write(
    run_dirs: RunDirs, node_zygote: Zygote, tmp_path: Path
) -> None:
    with Daemon(run_dirs, zygote=node_zygote, durable_dir=str(tmp_path / "durable"), slots=str(SLOTS)):
        ckpt = attach_arrays("job", {"frozen": np.ones(MIB, dtype=np.uint8)}, settings=run_dirs.settings(), audit=0)

        def save() -> bool:
            with ckpt.update():
                pass
            ckpt.step()
            try:
                ckpt.save(durable=True)
            except BaftError:
                return False
            return True

        with contextlib.closing(ckpt):
            ckpt.resume()
            assert all(save() for _ in range(3 * SLOTS))
            assert ckpt.counters.bytes_unchanged
            for path in slot_files(run_dirs, "job"):
                with path.open("r+b") as file:
                    os.pwrite(file.fileno(), b"bad", MIB // 2)
            saved = [save() for _ in range(3 * SLOTS)]
            assert 1 <= saved.count(False) <= SLOTS
