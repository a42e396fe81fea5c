"""Resume from the checkpoints, state directories, slots and Redis keys that the release wrote."""

from __future__ import annotations

import pytest
from safetensors.numpy import load_file

from scripts.harness.zygote import Zygote
from tests.compat.node import LAST_STEP, SCENARIOS, Node
from tests.compat.release import V010

pytestmark = pytest.mark.timeout(600)


@pytest.mark.slow
@pytest.mark.parametrize("name", SCENARIOS)
def test_job_resumes_and_trains_as_it_did_in_the_release(zygote: Zygote, name: str) -> None:
    scenario, expected = SCENARIOS[name], V010.read(name)
    with Node(zygote, name) as node:
        node.dirs.more["interval"] = "auto"
        node.start(V010.golden / f"{name}.tar.xz")
        states = node.train()
        assert LAST_STEP in node.checkpoints("durable")
        # The daemon tolerates unreadable records, so a correct resume alone does not prove that it read them all.
        assert node.daemon.status().counters["journal_repairs"] == 0
        assert "_damaged" not in node.daemon.log
    for rank, resumed, final in zip(states, expected["resumed"], expected["final"], strict=True):
        assert list(rank) == [str(step) for step in range(scenario.step, LAST_STEP + 1)]
        assert rank[str(scenario.step)] == resumed
        if scenario.framework != "numpy":  # values computed after the resume depend on the CPU's kernels
            final = {key: pytest.approx(value, rel=1e-4, abs=1e-5) for key, value in final.items()}
        assert rank[str(LAST_STEP)] == final


def test_deduplicated_checkpoint_exports_the_saved_weights(zygote: Zygote) -> None:
    with Node(zygote) as node:
        node.start(V010.golden / "torch-deduplicated.tar.xz")
        assert node.cli("verify --job golden")["ok"]
        files = node.cli("restore --job golden --to exported --format safetensors")["files"]
        exported = load_file(files[0])
    saved = V010.read("torch-deduplicated")["resumed"][0]
    for name in ("0.weight", "0.bias", "1.weight", "1.bias", "3.weight", "3.bias"):
        assert exported[f"model.{name}"].ravel().tolist() == saved[f"module.{name}"]
