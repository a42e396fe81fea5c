"""Shared fixtures of the end-to-end tests: a fork server that imports torch once."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from scripts.harness.daemon import ROOT
from scripts.harness.zygote import Zygote


@pytest.fixture(scope="session")
def zygote() -> Iterator[Zygote]:
    """Forks the ranks of benchmarks and examples."""
    path = [ROOT / "scripts" / "bench", ROOT / "scripts" / "bench" / "ranks", ROOT / "scripts" / "examples"]
    with Zygote("_overhead_rank", "cluster_arrays", "pipeline_gpt", path=path) as running:
        yield running
