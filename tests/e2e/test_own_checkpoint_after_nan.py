"""`baftd run --unattended` rolls back a script that has written a file with NaNs, and loads it at every start."""

import sys
from contextlib import closing

import numpy as np
import pytest

from tests.support.supervised import SupervisedRun

pytestmark = [pytest.mark.full, pytest.mark.timeout(300)]

SCRIPT = """
import os, pathlib, sys, time
import numpy as np
import baft_client

own = dict(np.load("own.npz"))
is_first = not os.path.exists("started")
pathlib.Path("started").touch()
with baft_client.attach_arrays("job", {"w": own["w"]}) as ckpt:
    for step in range(ckpt.resume(initial_step=int(own["step"])) + 1, 10**6 if is_first else 121):
        with ckpt.update():
            own["w"] += np.nan if is_first and step == int(sys.argv[1]) else 1
        np.savez("next.npz", w=own["w"], step=step)
        os.replace("next.npz", "own.npz")
        ckpt.step()
        ckpt.save(durable=False)
        time.sleep(0.05)
"""


def write_first_file(dirs):
    np.savez(dirs.base / "first.npz", w=np.full(64, 100.0), step=100)
    (dirs.base / "first.npz").replace(dirs.base / "own.npz")


@pytest.mark.parametrize("nan_step", [105, 101], ids=["to_a_checkpoint", "to_the_beginning"])
def test_the_file_with_nans_is_not_used(daemon, nan_step):
    dirs = daemon.dirs
    write_first_file(dirs)
    command = [sys.executable, "-c", SCRIPT, str(nan_step)]
    with closing(SupervisedRun(dirs, command, "--job=job", "--unattended")) as run:
        if nan_step == 101:
            run.wait_for_text("Load the checkpoint of step 100 instead")
            write_first_file(dirs)
        assert run.wait() == 0, run.output
    with np.load(dirs.base / "own.npz") as last:
        assert (last["w"] == 120).all()
