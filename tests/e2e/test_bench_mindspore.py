"""With --quick, the MindSpore benchmarks run against real processes and print valid reports."""

from __future__ import annotations

from importlib.metadata import distributions
from pathlib import Path

import pytest

from tests.support.bench import quick
from tests.support.framework_jobs import framework_path

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not [*distributions(name="mindspore")], reason="MindSpore is not installed"),
]
PEERS = ("baftd", "save_checkpoint", "async_save_thread", "async_save_process", "model_checkpoint")


@pytest.mark.full
@pytest.mark.timeout(900)
def test_quick_measures_every_way_to_save_and_the_pipeline(tmp_path: Path) -> None:
    report = quick("mindspore", "--disk", str(tmp_path), timeout=880)
    by_name = {figure["name"]: figure for figure in report["figures"]}
    assert set(by_name) >= {*(f"held_ms_{peer}" for peer in PEERS), "held_ms_pipeline"}
    assert all(figure["value"] > 0 for name, figure in by_name.items() if name.startswith("held_ms"))
    assert {"overhead_pipeline_percent", "overhead_model_checkpoint_percent", "interval_pipeline_steps"} <= set(by_name)
    assert "overhead_default_percent" in by_name
    assert 0 <= by_name["in_receive_gaps_percent"]["value"] <= 100
    assert any(note.startswith("Simulated device time") for note in report["notes"])
    assert not list(tmp_path.iterdir()), "left on the disk"


@pytest.mark.full
@pytest.mark.timeout(1200)
def test_quick_measures_the_pipelines_of_both_stacks(tmp_path: Path) -> None:
    framework_path("mindformers-2.0")
    options = ["--only", "mindspore", "--disk", str(tmp_path), "--mindspore-traces", str(tmp_path)]
    values = {figure["name"]: figure["value"] for figure in quick("stacks", *options, timeout=1180)["figures"]}
    for stack in ("mindspore", "mindformers"):
        assert 0 < values[f"{stack}_snapshots_per_step"] <= 1
        assert 0 <= values[f"{stack}_bubble_percent"] <= 100
        assert {f"{stack}_{name}_percent" for name in ("overhead", "default_overhead", "own_overhead")} <= set(values)
    assert {path.name for path in tmp_path.iterdir()} == {"mindspore.json", "mindformers.json"}
