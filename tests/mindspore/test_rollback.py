"""Refuse MindSpore's in-process recovery, and never save a rollback under the wrong step."""

from __future__ import annotations

from pathlib import Path

import pytest

from baft_mindspore._rollback import refuse_in_process_recovery
from baftd.errors import UsageError
from scripts.harness.daemon import Daemon
from tests.support.rank_launch import Launcher


@pytest.mark.parametrize(
    ("value", "flags"),
    [
        ("{TTP:1,UCE:1,ARF:1}", "UCE:1, ARF:1"),
        ("{TRE:2, TRE_SNAPSHOT_STEPS:10}", "TRE:2"),
        ("TRE:1", "TRE:1"),
        (" { TSP:1 , HCCE : 1 } ", "HCCE:1"),
    ],
)
def test_in_process_recovery_is_refused(value: str, flags: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MS_ENABLE_TFT", value)
    with pytest.raises(UsageError, match=f"MS_ENABLE_TFT enables {flags}, with"):
        refuse_in_process_recovery()


@pytest.mark.parametrize(
    ("value", "named", "unnamed"),
    [
        ("{ARF:1,TTP:1}", ["`recover-strategy`", "`subHealthyStrategy: hotSwitch`"], []),
        ("{HCCE:1,UCE:1}", ["`recover-strategy`"], ["hotSwitch"]),
        ("{TRE:1}", ["Remove TRE:1 from MS_ENABLE_TFT"], ["recover-strategy"]),
        ("{ARF:1,TRE:2}", ["`recover-strategy`", "Remove TRE:2 from MS_ENABLE_TFT"], []),
    ],
)
def test_under_mindcluster_the_refusal_names_what_sets_the_flags(
    value: str, named: list[str], unnamed: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def hint() -> str:
        with pytest.raises(UsageError) as refusal:
            refuse_in_process_recovery()
        return refusal.value.hint

    monkeypatch.setenv("MS_ENABLE_TFT", value)
    monkeypatch.delenv("MINDX_TASK_ID", raising=False)
    assert "recover-strategy" not in hint()
    monkeypatch.setenv("MINDX_TASK_ID", "0b6f6c1e")
    assert [text for text in named + unnamed if text in hint()] == named


@pytest.mark.parametrize(
    "value", ["", "{TTP:1,TSP:1,RSC:1}", "{ATO:1,ATO_THRESHOLD:10}", "{UCE:0,ARF:0,TRE:0,TRE_SNAPSHOT_STEPS:1}"]
)
def test_other_features_are_accepted(value: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MS_ENABLE_TFT", value)
    refuse_in_process_recovery()


@pytest.mark.slow
def test_rollbacks_in_process(daemon: Daemon, launcher: Launcher, tmp_path: Path) -> None:
    program = "mindspore_rollback_checks"
    launcher.run("rollbacks_in_process", 1, 1, tmp_path, env=daemon.environ(), program=program).check()
