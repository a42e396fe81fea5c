"""Test `CudaRuntime` and `AscendRuntime` against the simulated vendor libraries."""

from __future__ import annotations

import ctypes
import random
import re
import shutil
import subprocess
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from baft_client.device import cuda, library
from baft_client.device.ascend import AscendRuntime
from baft_client.device.cuda import CudaRuntime
from baft_client.device.runtime import COPY_KINDS, Direction, Sample, pack
from baftd.errors import Degraded
from scripts.harness.device.simulator import VENDORS, Simulator


@pytest.fixture
def sim() -> Iterator[Simulator]:
    with Simulator(seed=1) as simulator:
        yield simulator


@pytest.fixture(params=["native", "python"])
def calls(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    assert library.NATIVE
    monkeypatch.setattr(library, "NATIVE", request.param == "native")


@pytest.mark.usefixtures("calls")
@pytest.mark.parametrize("vendor", VENDORS)
def test_a_batch_ends_at_its_first_failed_copy(sim: Simulator, vendor: str) -> None:
    runtime = sim.runtime(vendor)
    with runtime.current():
        stream, device, host = runtime.create_stream(), runtime.allocate_device(8).start, runtime.allocate_host(8)
        with pytest.raises(Degraded, match=r"failed in \w+MemcpyAsync"):
            runtime.enqueue(pack([(host, device, 1), (host, host, 2), (host, device, 4)]), Direction.TO_HOST, stream)
    sim.drain()
    assert (sim.state().bytes_to_host, sim.state().last_error) == (1, 0)


@pytest.mark.usefixtures("calls")
@pytest.mark.parametrize("vendor", VENDORS)
def test_bytes_make_a_round_trip(sim: Simulator, vendor: str) -> None:
    runtime, data = sim.runtime(vendor, 1), random.randbytes(1000)
    with runtime.current():
        stream, first, second = runtime.create_stream(), runtime.allocate_device(1000), runtime.allocate_device(1000)
        host = runtime.allocate_host(3000)
        ctypes.memmove(host, data, 1000)
        runtime.enqueue(pack([(first[0], host, 7), (first[7], host + 7, 993)]), Direction.TO_DEVICE, stream)
        runtime.enqueue(pack([(second[0], first[0], 1000)]), Direction.ON_DEVICE, stream)
        runtime.enqueue(pack([]), Direction.TO_HOST, stream)
        runtime.enqueue(pack([(host + 1000, second[0], 1000)]), Direction.TO_HOST, stream)
        runtime.sampler([Sample(second, 100, 3), Sample(second[996:], 4, 1)])(host + 2000, stream)
        sim.drain()
        assert ctypes.string_at(host + 1000, 1016) == data + data[:4] + data[100:104] + data[200:204] + data[996:]
        runtime.free_host(host)
        runtime.free_device(first)
        runtime.free_device(second)
        runtime.destroy_stream(stream)
    sim.assert_clean()


@pytest.mark.parametrize("vendor", VENDORS)
def test_samples_may_be_further_apart_than_the_largest_pitch(vendor: str) -> None:
    pitch = 2**31
    with Simulator(device_bytes=2 * pitch) as sim:  # only two of its pages are touched
        runtime = sim.runtime(vendor)
        with runtime.current():
            stream, view, host = runtime.create_stream(), runtime.allocate_device(pitch + 4), runtime.allocate_host(24)
            ctypes.memmove(host, b"headtail", 8)
            runtime.enqueue(pack([(view[0], host, 4), (view[pitch], host + 4, 4)]), Direction.TO_DEVICE, stream)
            runtime.sampler([Sample(view, pitch, 2)])(host + 8, stream)
            runtime.resample(Sample(view, pitch, 2), host + 16, stream)
            sim.drain()
            assert ctypes.string_at(host, 24) == 3 * b"headtail"
            runtime.free_device(view)
        sim.assert_clean(released=False)


@pytest.mark.parametrize("vendor", VENDORS)
@pytest.mark.parametrize("before", [0, 1])
def test_current_restores_the_device_of_the_thread(sim: Simulator, vendor: str, before: int) -> None:
    runtime = sim.runtime(vendor, 1)
    sim.set_device(before)
    with runtime.current():
        assert sim.current_device(vendor) == 1
    assert sim.current_device(vendor) == before


def test_a_new_thread_creates_no_context_on_an_unused_gpu(sim: Simulator) -> None:
    runtime = sim.runtime("cuda", 1)

    def use_device() -> None:
        with runtime.current():
            runtime.destroy_event(runtime.create_event())

    with ThreadPoolExecutor(1) as pool:
        pool.submit(use_device).result()
    sim.assert_clean()


def test_a_thread_without_a_context_selects_the_ascend_device(sim: Simulator) -> None:
    sim.set_device(None)
    AscendRuntime(1, library=sim.path)
    assert sim.current_device("ascend") == 1


@pytest.mark.parametrize("vendor", VENDORS)
def test_queries_leave_a_capture_and_the_error_state_intact(sim: Simulator, vendor: str) -> None:
    runtime, stream = sim.runtime(vendor), sim.create_stream()
    sim.hold(stream)
    runtime.record(event := runtime.create_event(), stream)

    def query() -> tuple[bool, int]:
        with runtime.current():
            return runtime.query(event), sim.state().last_error

    with sim.capture(sim.default_stream()), ThreadPoolExecutor(1) as pool:
        assert pool.submit(query).result() == (False, 0)
    sim.assert_clean(released=False)


@pytest.mark.parametrize("vendor", VENDORS)
def test_the_numa_node_comes_from_sysfs(
    sim: Simulator, vendor: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(library, "PCI_DEVICES", tmp_path)
    (tmp_path / "0000:cb:00.0").mkdir()
    (tmp_path / "0000:cb:00.0" / "numa_node").write_text("3\n")
    assert [sim.runtime(vendor, index).numa_node() for index in (0, 1)] == [-1, 3]


def test_old_cann_lacks_only_pinning_and_the_numa_node() -> None:
    with Simulator(old_cann=True) as sim:
        runtime = sim.runtime("ascend")
        with runtime.current():
            assert runtime.numa_node() == -1
            with pytest.raises(Degraded, match="has no aclrtHostRegisterV2"):
                runtime.register_host(4096, 4096)
            runtime.free_host(runtime.allocate_host(64))
        sim.assert_clean()


ERRORS: dict[str, tuple[Callable[[str], object], str]] = {
    "missing library": (
        lambda path: AscendRuntime(0, library="libnowhere.so"),
        r"libnowhere\.so cannot be loaded, so device tensors cannot be copied: .*\. Run `source .*set_env\.sh`.*\.",
    ),
    "wrong library": (
        lambda path: CudaRuntime(0, libraries=["libnowhere.so", "libm.so.6"]),
        r"libm\.so\.6 has no cudaGetDevice, .*, cudaGetErrorString, so device tensors cannot be copied\. Add .*\.",
    ),
    "ascend error": (
        lambda path: AscendRuntime(0, library=path).destroy_event(0),
        r"The Ascend device failed in aclrtDestroyEvent: code 107003: EE9999: inner error\. TraceBack \(most .*\)\.",
    ),
    "cuda error": (
        lambda path: CudaRuntime(0, libraries=[path]).destroy_event(0),
        r"The GPU failed in cudaEventDestroy: code 400: invalid resource handle\.",
    ),
    "old kernel": (
        lambda path: AscendRuntime(0, library=path, kernel="4.19.90").register_host(4096, 4096),
        r"Linux 4\.19\.90 cannot page-lock slot memory for an Ascend device\. Use a kernel newer than 5\.10\.",
    ),
}


@pytest.mark.parametrize("case", ERRORS)
def test_error_messages(sim: Simulator, case: str) -> None:
    action, pattern = ERRORS[case]
    with pytest.raises(Degraded) as caught:
        action(sim.path)
    assert re.fullmatch(pattern, str(caught.value)), str(caught.value)
    assert sim.state().last_error == 0


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("nvcc") is None, reason="the CUDA toolkit is not installed")
def test_cuda_signatures_and_constants_match_the_toolkit(tmp_path: Path) -> None:
    checks = [
        f"cudaMemcpyHostToDevice == {COPY_KINDS[Direction.TO_DEVICE]}",
        f"cudaMemcpyDeviceToHost == {COPY_KINDS[Direction.TO_HOST]}",
        f"cudaMemcpyDeviceToDevice == {COPY_KINDS[Direction.ON_DEVICE]}",
        f"cudaStreamNonBlocking == {cuda.NON_BLOCKING}",
        f"cudaErrorNotReady == {cuda.NOT_READY}",
        f"cudaHostRegisterPortable == {cuda.PORTABLE} && cudaHostAllocPortable == {cuda.PORTABLE}",
        f"cudaStreamCaptureModeRelaxed == {cuda.CAPTURE_RELAXED}",
    ]
    for name, arguments in cuda.FUNCTIONS.items():
        sizes = ", ".join(str(ctypes.sizeof(kind) + 100 * (kind is ctypes.c_void_p)) for kind in arguments)
        checks.append(f"std::is_same<decltype(sizes({name})), Sizes<{sizes}>>::value")
    source = tmp_path / "check.cpp"
    source.write_text(
        "#include <type_traits>\n#include <cuda_runtime_api.h>\ntemplate <int...> struct Sizes {};\n"
        "template <class... A> Sizes<(sizeof(A) + 100 * std::is_pointer<A>::value)...> sizes(cudaError_t (*)(A...));\n"
        + "".join(f'static_assert({check}, "{check}");\n' for check in checks)
    )
    command = ["nvcc", "-c", "-o", str(tmp_path / "check.o"), str(source)]
    result = subprocess.run(command, capture_output=True, text=True, timeout=100)
    assert result.returncode == 0, result.stderr
