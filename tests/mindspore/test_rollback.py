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
    "value", ["", "{TTP:1,TSP:1,RSC:1}", "{ATO:1,ATO_THRESHOLD:10}", "{UCE:0,ARF:0,TRE:0,TRE_SNAPSHOT_STEPS:1}"]
)
def test_other_features_are_accepted(value: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MS_ENABLE_TFT", value)
    refuse_in_process_recovery()


@pytest.mark.slow
def test_rollbacks_in_process(daemon: Daemon, launcher: Launcher, tmp_path: Path) -> None:
    program = "mindspore_rollback_checks"
    launcher.run("rollbacks_in_process", 1, 1, tmp_path, env=daemon.environ(), program=program).check()
