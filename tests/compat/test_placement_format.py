"""Resume a stored JAX job with a shared and moved array. Do not regenerate the archive.

It holds the durable step 1 of `SCRIPT`.
"""

import sys
from pathlib import Path

import pytest

from scripts.harness.daemon import Daemon
from tests.compat.archive import unpack
from tests.jax.test_jobs import launch

ARCHIVE = Path(__file__).parent / "golden" / "jax-placement-1" / "job.tar.xz"
SCRIPT = """
import jax, baft_jax
jax.config.update("jax_num_cpu_devices", 2)
rows = jax.NamedSharding(jax.sharding.Mesh(jax.devices(), ("x",)), jax.P("x"))
with baft_jax.attach(job="placement") as ckpt:
    state = ckpt.resume({"a": jax.numpy.zeros(4), "b": jax.numpy.zeros(4)})
    print("restored", ckpt.steps, state["a"] is state["b"], state["a"].sharding == rows, state["b"].tolist())
    if not ckpt.steps:
        ckpt.step(dict.fromkeys("ab", jax.device_put(jax.numpy.arange(4.0), rows)))
"""


@pytest.mark.full
def test_stored_job_keeps_its_sharing_and_placement(run_dirs):
    unpack(ARCHIVE, run_dirs, None)
    with Daemon(run_dirs, durable_dir=str(run_dirs.durable)):
        assert "restored 1 True True [0.0, 1.0, 2.0, 3.0]" in launch([run_dirs], sys.executable, "-c", SCRIPT)
