"""An object store that refuses, hangs or is slow blocks neither training nor job exit for long, and loses no step.

Each case adds a row to the table in README.md.
"""

from __future__ import annotations

import time
from collections.abc import Iterator

import pytest

from scripts.harness.cluster import DEFAULT_TIMEOUT, Cluster
from scripts.harness.daemon import wait_until
from scripts.harness.zygote import Zygote
from tests.faults.injection import FAULT_STEPS, FOREVER, NODE_NAMES
from tests.faults.matrix import ENDING, STORE_FAULTS, TRAINING
from tests.faults.sampling import shuffled
from tests.support.fakes.faulty_proxy import BadWire
from tests.support.fault_table import Row
from tests.support.object_server import ObjectServer

pytestmark = pytest.mark.slow


@pytest.fixture
def wire(object_server: ObjectServer) -> Iterator[BadWire]:
    with object_server.proxy() as running:
        yield running


@pytest.mark.timeout(400)
def test_an_object_store_fault_blocks_neither_training_nor_exit(
    node_zygote: Zygote, object_server: ObjectServer, wire: BadWire, rows: list[Row], pytestconfig: pytest.Config
) -> None:
    """Durable writes resume when the store recovers. A job that ends meanwhile keeps its last step in memory."""
    # On a busy machine, Moto needs more than a second for a request even without a fault.
    settings = {"durable_url": object_server.fresh_url(), "durable_endpoint": wire.endpoint, "durable_timeout": "5 s"}
    with Cluster(2, zygote=node_zygote, durable_every="20 steps", **settings) as cluster:

        def durable() -> int:
            return min(cluster.committed(name, tier="durable") for name in NODE_NAMES)

        attempt = cluster.launch(NODE_NAMES, steps=FOREVER, pause=0.01, settle=False, tell=True)
        for fault in shuffled(STORE_FAULTS) if pytestconfig.getoption("--full") else ["the object store hangs"]:
            wait_until(lambda: durable() > 0, "a durable step", timeout=DEFAULT_TIMEOUT)
            name, value = STORE_FAULTS[fault]
            usual = getattr(wire, name)
            setattr(wire, name, value)
            at = attempt.reached
            wait_until(lambda at=at: attempt.reached >= at + FAULT_STEPS, f"{FAULT_STEPS} steps after step {at}")
            job = f"ends-{name}"
            ending = cluster.launch(NODE_NAMES, steps=30, job=job, pause=0.01, fresh=True)
            ending.finish()
            setattr(wire, name, usual)
            recovery_step, since = attempt.reached, time.monotonic()
            wait_until(
                lambda recovery_step=recovery_step: durable() > recovery_step,
                f"a durable step after step {recovery_step}",
                timeout=DEFAULT_TIMEOUT,
            )
            rows.append(Row(fault, TRAINING, "train on", seconds=time.monotonic() - since))
            since = time.monotonic()
            again = cluster.launch(NODE_NAMES, steps=35, job=job)
            at = again.resumed()
            rows.append(Row(fault, ENDING, "end", 30 - at, again.source, time.monotonic() - since))
            again.finish()
            assert (at, again.source) == (30, "memory")
