"""Test the device that is opened for each MindSpore target."""

from __future__ import annotations

from functools import partial

import pytest

from baft_client.device.ascend import AscendRuntime
from baft_mindspore._device import transport
from baft_mindspore._device.transport import MindSporeComputeStream, open_device
from baftd.errors import Degraded, UsageError


def test_the_cpu_has_no_device() -> None:
    assert open_device("CPU", graph=False) is None


def test_an_unknown_target_is_named() -> None:
    with pytest.raises(UsageError, match="expected CPU, GPU or Ascend, got 'TPU'"):
        open_device("TPU", graph=True)


def test_a_graph_exposes_no_stream() -> None:
    assert MindSporeComputeStream(graph=True).stream() is None


def test_a_missing_library_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(MindSporeComputeStream, "synchronize", lambda self: None)
    monkeypatch.setattr(transport, "AscendRuntime", partial(AscendRuntime, library="libnowhere.so"))
    with pytest.raises(Degraded, match=r"^libnowhere\.so cannot be loaded, so device tensors cannot be copied: "):
        open_device("Ascend", graph=True)
