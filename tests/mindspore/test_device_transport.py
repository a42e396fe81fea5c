"""Test the transport chosen for each device target. The last test uses MindSpore itself."""

from __future__ import annotations

import os
import subprocess
import sys
from functools import partial
from importlib.util import find_spec
from pathlib import Path

import pytest

from baft_mindspore import _transport
from baft_mindspore._ascend import AscendRuntime
from baft_mindspore._gpu import CudaRuntime
from baft_mindspore._transport import MindSporeComputeStream, ReadSpan, transport_for
from baftd.errors import Degraded, UsageError
from tests.support.fakes.device import Model


def test_on_cpu_the_session_copies_by_pointer() -> None:
    for graph in (False, True):
        transport = transport_for("CPU", graph=graph, environ={})
        assert (transport.copier, transport.span) == (None, ReadSpan.UNTIL_UPDATE)


def test_an_unknown_target_is_named() -> None:
    with pytest.raises(UsageError, match="expected CPU, GPU or Ascend, got 'TPU'"):
        transport_for("TPU", graph=True, environ={})


@pytest.mark.parametrize("target", ["GPU", "Ascend"])
def test_on_a_device_a_graph_is_copied_at_the_end_of_the_step(
    target: str, library: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    Model(library, 0, "cuda")  # a device without a history
    monkeypatch.setattr(MindSporeComputeStream, "synchronize", lambda self: None)
    monkeypatch.setattr(_transport, "AscendRuntime", partial(AscendRuntime, library=library))
    monkeypatch.setattr(_transport, "CudaRuntime", partial(CudaRuntime, libraries=[library]))
    for graph, span in ((True, ReadSpan.STEP_END), (False, ReadSpan.UNTIL_UPDATE)):
        transport = transport_for(target, graph=graph, environ={})
        assert transport.copier is not None
        assert transport.span is span
    assert MindSporeComputeStream(graph=True).stream() == 0


def test_without_its_library_a_device_is_one_sentence(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(MindSporeComputeStream, "synchronize", lambda self: None)
    monkeypatch.setattr(_transport, "AscendRuntime", partial(AscendRuntime, library="libnowhere.so"))
    with pytest.raises(Degraded, match=r"^libnowhere\.so cannot be loaded, so device tensors cannot be copied: "):
        transport_for("Ascend", graph=True, environ={})


ASKED = """
import mindspore as ms
from mindspore import nn
from mindspore.train import TrainFaultTolerance
from baft_mindspore._transport import MindSporeComputeStream, has_snapshot_operation

parameters = nn.Dense(2, 2).trainable_params()
plain = nn.Momentum(parameters, 0.1, 0.9)
wrapped = TrainFaultTolerance.get_optimizer_wrapper(nn.Momentum)(parameters, 0.1, 0.9)
on = {"MS_ENABLE_CKPT_D2H_ASYNC": "1"}
print(*(has_snapshot_operation(*asked) for asked in ((plain, on), (wrapped, {}), (wrapped, on))))
computing = MindSporeComputeStream(graph=False)
for _ in range(2):
    computing.synchronize()
print(computing.stream())
"""


@pytest.mark.slow
@pytest.mark.skipif(find_spec("mindspore") is None, reason="no MindSpore")
def test_what_mindspore_is_asked_is_there(tmp_path: Path) -> None:
    """Its snapshot operation, and its private stream. On CPU the handle is 0, as where there is none."""
    environ = {**os.environ, "GLOG_v": "4", "PYTHONPATH": os.pathsep.join(filter(None, sys.path))}
    done = subprocess.run(
        [sys.executable, "-c", ASKED],
        cwd=tmp_path,
        env=environ,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert done.stdout.splitlines()[-2:] == ["False False True", "0"]
