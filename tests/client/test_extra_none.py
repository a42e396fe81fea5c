"""A name in `extra` may have the value None, such as an EMA that is turned off."""

import pytest

from baft_client.adapter.extra import ExtraState
from baftd.errors import ModelMismatch


def test_none_counts_as_absent() -> None:
    progress = {"epoch": 0}
    saved = ExtraState({"ema": None, "progress": {"epoch": 3}}).state()
    ExtraState({"scaler": None, "progress": progress}).load(saved)
    assert progress == {"epoch": 3}


def test_none_does_not_drop_saved_state() -> None:
    with pytest.raises(ModelMismatch, match="ema was saved"):
        ExtraState({"ema": None}).load(ExtraState({"ema": {"decay": 0.9}}).state())
