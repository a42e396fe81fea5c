"""Test the calls made to libascendcl and libcudart, their order, and the handling of their errors."""

from __future__ import annotations

import ctypes
import re
import threading
from collections.abc import Callable
from pathlib import Path

import pytest

from baft_mindspore._ascend import AscendRuntime
from baft_mindspore._gpu import CudaRuntime
from baftd.errors import Degraded
from tests.support.fakes.device import BACKENDS, Model, build_library, check_runtime_usage

ORDER = [
    "stream", "allocate",
    "copy", "sample*5", "event", "record", "wait",  # what is volatile, and the canary, before anything else computes
    "event", "record", "wait", "copy*2", "event", "record",  # a window
    "event", "record",  # its end
    "copy*3", "record", "sample*5", "record", "wait",  # the fence
    "passed",
]  # fmt: skip
"""Calls of one snapshot; `*5`: as many in a row."""
WORDS = {
    "CreateStream": "stream", "StreamCreateWithFlags": "stream", "MallocHost": "allocate",
    "MemcpyAsync": "copy", "Memcpy2dAsync": "sample", "Memcpy2DAsync": "sample",
    "CreateEventExWithFlag": "event", "EventCreateWithFlags": "event",
    "RecordEvent": "record", "EventRecord": "record", "StreamWaitEvent": "wait",
    "QueryEventStatus": "passed", "EventQuery": "passed",
}  # fmt: skip


def in_words(calls: list[str]) -> list[str]:
    """The same calls for both libraries, rows of equal ones as one. Without those that only make a device current."""
    rows: list[tuple[str, int]] = []
    for call in calls:
        name = re.sub("^(aclrt|cuda)", "", call)
        if name in ("GetCurrentContext", "GetDevice", "GetLastError"):
            continue
        word = WORDS.get(name, name)
        before = rows.pop() if rows and rows[-1][0] == word else (word, 0)
        rows.append((word, before[1] + 1))
    return [word if number == 1 or word == "passed" else f"{word}*{number}" for word, number in rows]


@pytest.mark.parametrize("face", BACKENDS)
def test_the_calls_of_a_snapshot_in_their_order(library: str, face: str) -> None:
    with check_runtime_usage(Model(library, 0, face)) as model:
        model.copier.slots(model.slots)
        before = len(model.device.calls())
        model.copier.start(model.jobs, gated=True)
        model.window(0, 8192)
        assert model.copier.flush(10.0)
        assert in_words(model.device.calls()[before:]) == ORDER


@pytest.mark.parametrize("face", BACKENDS)
def test_saved_bytes_come_back_into_the_tensors(library: str, face: str) -> None:
    for seed in range(8):
        with check_runtime_usage(Model(library, seed, face)) as model:
            saved = [bytes([seed + 1]) * len(tensor) for tensor in model.tensors]
            memories = [ctypes.create_string_buffer(each, len(each)) for each in saved]
            ranges = [
                (ctypes.addressof(tensor), ctypes.addressof(memory), len(tensor))
                for tensor, memory in zip(model.tensors, memories, strict=True)
            ]
            model.update()
            model.copier.load(ranges, 10.0)
            for memory in memories:
                ctypes.memset(memory, 0, len(memory))
            assert model.state() == saved
            model.device.fail(4)
            with pytest.raises(Degraded, match="failed in"):
                model.copier.load(ranges, 10.0)


REFUSALS: dict[str, tuple[Callable[[str], object], str]] = {
    "no library": (
        lambda library: AscendRuntime(0, library="libnowhere.so"),
        r"libnowhere\.so cannot be loaded, so device tensors cannot be copied: "
        r".*No such file.*\. Run `source .*set_env\.sh`.*\.",
    ),
    "another library": (
        lambda library: CudaRuntime(0, libraries=["libnowhere.so", "libm.so.6"]),
        r"libm\.so\.6 has no cudaGetDevice, .*, cudaGetErrorString, so device tensors cannot be copied\. Add .*\.",
    ),
    "wrong handle on Ascend": (
        lambda library: AscendRuntime(0, library=library).destroy_event(0),
        r"The Ascend device failed in aclrtDestroyEvent: code 107000: EE9999: inner error\. TraceBack \(most .*\)\.",
    ),
    "wrong handle on CUDA": (
        lambda library: CudaRuntime(0, libraries=[library]).destroy_event(0),
        r"The GPU failed in cudaEventDestroy: code 1: something else\.",
    ),
    "an old kernel": (
        lambda library: AscendRuntime(0, library=library, kernel="4.19.90").register_host(4096, 4096),
        r"Linux 4\.19\.90 cannot page-lock slot memory for an Ascend device\. Use a kernel newer than 5\.10\.",
    ),
}


@pytest.mark.parametrize("what", REFUSALS)
def test_a_refusal_is_one_sentence_and_what_to_do(library: str, what: str) -> None:
    refused, sentence = REFUSALS[what]
    Model(library, 0, "ascend")  # a device without a history
    with pytest.raises(Degraded) as caught:
        refused(library)
    assert re.fullmatch(sentence, str(caught.value)), str(caught.value)


def test_an_older_cann_copies_at_the_fence(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    with check_runtime_usage(Model(build_library(tmp_path, "-DOLD_CANN"), 0, "ascend")) as model:
        model.copier.slots(model.slots)
        said = [str(record.msg) for record in caplog.records]
        assert len(said) == 1
        assert "has no aclrtHostRegisterV2" in said[0]
        expected = model.state()
        model.copier.start(model.jobs, gated=True)
        assert model.copier.flush(10.0)
        assert model.slot_contents() == expected


@pytest.mark.parametrize("face", BACKENDS)
def test_threads_without_the_device_may_call(library: str, face: str) -> None:
    """Hooks of a backward pass run in threads of the framework, which keep what they had."""
    with check_runtime_usage(Model(library, 0, face)) as model:
        model.copier.slots(model.slots)
        expected = model.state()
        found: list[object] = []

        def elsewhere(device: int | None) -> None:
            if device is None:
                model.device.fake.fake_no_context()
            elif face == "ascend":
                model.device.fake.aclrtSetDevice(device)
            else:
                model.device.fake.cudaSetDevice(device)
            before = model.device.current_context()
            model.copier.start(model.jobs, gated=True)
            model.copier.anchor(0, 8192)
            model.copier.passed(0)
            found.append((model.copier.flush(10.0), device is None or model.device.current_context() == before))

        for device in (None, 0, 1):
            thread = threading.Thread(target=elsewhere, args=(device,))
            thread.start()
            thread.join(10.0)
        assert found == [(True, True)] * 3
        assert model.slot_contents() == expected


def test_a_thread_that_has_no_context_yet_gets_that_of_the_device(library: str) -> None:
    Model(library, 0, "ascend").device.fake.fake_no_context()
    runtime = AscendRuntime(0, library=library)
    with runtime.current():
        assert runtime.create_stream()
