"""Resume from the checkpoints, state directories, slots and Redis keys that the releases wrote."""

from __future__ import annotations

import pytest
from safetensors.numpy import load_file

from scripts.harness.daemon import look_for, wait_until
from scripts.harness.zygote import Zygote
from tests.compat.node import LAST_STEP, SCENARIOS, Node
from tests.compat.release import RELEASES, V010, V020, V030, V040, V050, V060, Release, releases_since

pytestmark = pytest.mark.timeout(600)

IN_CI = {
    V010: {"numpy-deduplicated", "crashed", "redis-rollback-pending", "mindspore"},
    V020: {"rollback", "tags"},
    V030: {"adapter"},
    V040: {"roster"},
    V050: {"redis-crashed"},
    V060: {
        "finished", "deduplicated-crashed", "rollback", "own-rollback-pending", "own-lineage-rollback-pending",
        "redis-restarted", "own-redis-rollback-pending", "tags", "incremental", "roster-account", "torch-replay",
        "mindspore-auto", "jax-extra",
    },
}  # fmt: skip
"""The jobs that are resumed without --full. Most are of the newest release, from which most users upgrade."""


@pytest.mark.parametrize(
    ("name", "release"),
    [
        pytest.param(name, release, marks=pytest.mark.slow if name in IN_CI[release] else pytest.mark.full)
        for name, scenario in SCENARIOS.items()
        for release in releases_since(scenario.since)
    ],
    ids=str,
)
def test_job_resumes_and_trains_as_it_did_in_the_release(zygote: Zygote, name: str, release: Release) -> None:
    scenario, expected = SCENARIOS[name], release.read(name)
    with Node(zygote, name) as node:
        node.dirs.more["interval"] = "auto"
        node.start(release.golden / f"{name}.tar.xz")
        states = node.train()
        assert LAST_STEP in node.checkpoints("durable")
        assert node.cli("verify --job golden")["ok"]
        # The daemon tolerates unreadable records, so a correct resume alone does not prove that it read them all.
        assert node.daemon.status().counters["journal_repairs"] == 0
        assert "_damaged" not in node.daemon.log
        assert "_unreadable" not in node.daemon.log
    for rank, resumed, final in zip(states, expected["resumed"], expected["final"], strict=True):
        assert list(rank) == [str(step) for step in range(scenario.step, LAST_STEP + 1)]
        assert rank[str(scenario.step)] == resumed
        if scenario.framework != "numpy":
            error = scenario.tolerance
            numbers = {key: value for key, value in final.items() if not isinstance(value, str)}
            final |= {key: pytest.approx(value, rel=error, abs=error / 10) for key, value in numbers.items()}
        assert rank[str(LAST_STEP)] == final


@pytest.mark.sample(f"False-{RELEASES[-1]}", f"True-{V020}")
@pytest.mark.parametrize("release", releases_since(V020), ids=str)
@pytest.mark.parametrize("expired", [False, True])
def test_retention_honors_pins_and_grace_periods(zygote: Zygote, release: Release, expired: bool) -> None:
    with Node(zygote, "tags") as node:
        node.dirs.more |= {"durable_keep": "1", "abandoned_retention": "1 min" if expired else "3650 days"}
        node.start(release.golden / "tags.tar.xz")
        periods = {path: path.read_bytes() for path in look_for(node.dirs.durable, "TAG-abandoned-*")}
        assert len(periods) == 2
        node.train()

        def first_epoch() -> set[int]:
            return {row["step"] for row in node.cli("list")["rows"] if row["epoch"] == 1}

        kept = {2, 3} if expired else {2, 3, 5, 6}
        wait_until(lambda: first_epoch() == kept, lambda: f"steps {kept} instead of {first_epoch()}")
        assert expired or {path: path.read_bytes() for path in periods} == periods


@pytest.mark.smoke
@pytest.mark.sample(V020.name, RELEASES[-1].name)
@pytest.mark.parametrize("release", releases_since(V020), ids=str)
def test_incremental_checkpoints_serve_as_a_base(zygote: Zygote, release: Release) -> None:
    with Node(zygote, "incremental") as node:
        node.start(release.golden / "incremental.tar.xz")
        stored = look_for(node.dirs.durable, "step-5.e1/*.data")
        node.train()
        written = look_for(node.dirs.durable, f"step-{LAST_STEP}.e2/*.data")
        assert any(new.samefile(old) for new in written for old in stored)


@pytest.mark.parametrize("release", RELEASES, ids=str)
def test_deduplicated_checkpoint_exports_the_saved_weights(zygote: Zygote, release: Release) -> None:
    with Node(zygote) as node:
        node.start(release.golden / "torch-deduplicated.tar.xz")
        assert node.cli("verify --job golden")["ok"]
        files = node.cli("restore --job golden --to exported --format safetensors")["files"]
        exported = load_file(files[0])
    saved = release.read("torch-deduplicated")["resumed"][0]
    for name in ("0.weight", "0.bias", "1.weight", "1.bias", "3.weight", "3.bias"):
        assert exported[f"model.{name}"].ravel().tolist() == saved[f"module.{name}"]
