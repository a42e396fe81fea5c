"""scripts/bench/changed.py --quick runs a PEFT LoRA job in a cluster and prints a valid report."""

from __future__ import annotations

import pytest

from tests.support.bench import quick

pytestmark = pytest.mark.full


@pytest.mark.timeout(300)
def test_quick_copies_only_the_trainable_state() -> None:
    figures = {figure["name"]: figure for figure in quick("changed", timeout=290)["figures"]}
    assert {name for name, figure in figures.items() if figure["goal"]} == {
        f"lora_{name}_ratio" for name in ("slot", "peer", "durable")
    }
    assert 0.9 <= figures["lora_slot_ratio"]["value"] <= 1.2
