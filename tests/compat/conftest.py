from __future__ import annotations

from collections.abc import Iterator

import pytest

from scripts.harness.daemon import ROOT
from scripts.harness.zygote import Zygote
from tests.compat.release import start_zygote


@pytest.fixture(scope="module")
def zygote() -> Iterator[Zygote]:
    """Forks this tree's daemons and commands."""
    with start_zygote(ROOT) as running:
        yield running
