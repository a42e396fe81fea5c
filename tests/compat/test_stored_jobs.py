"""Resume from the checkpoints, state directories, slots and Redis keys that the release wrote."""

from __future__ import annotations

import importlib.util

import pytest
from safetensors.numpy import load_file

from tests.compat.node import GOLDEN, LAST_STEP, SCENARIOS, Node, read_golden

pytestmark = pytest.mark.timeout(600)


@pytest.mark.slow
@pytest.mark.parametrize("name", SCENARIOS)
def test_job_resumes_and_trains_as_it_did_in_the_release(name: str) -> None:
    scenario, expected = SCENARIOS[name], read_golden(name)
    if importlib.util.find_spec(scenario.framework) is None:
        pytest.skip(f"{scenario.framework} is not installed")
    with Node(name) as node:
        node.dirs.more["interval"] = "auto"
        node.start(GOLDEN / f"{name}.tar.xz")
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


def test_deduplicated_checkpoint_exports_the_saved_weights() -> None:
    with Node() as node:
        node.start(GOLDEN / "torch-deduplicated.tar.xz")
        assert node.cli("verify --job golden")["ok"]
        files = node.cli("restore --job golden --to exported --format safetensors")["files"]
        exported = load_file(files[0])
    saved = read_golden("torch-deduplicated")["resumed"][0]
    for name in ("0.weight", "0.bias", "1.weight", "1.bias", "3.weight", "3.bias"):
        assert exported[f"model.{name}"].ravel().tolist() == saved[f"module.{name}"]
