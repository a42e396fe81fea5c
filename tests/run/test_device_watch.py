"""What a probe says about a rank's device, and when the backend is asked."""

import json
import sys
from types import SimpleNamespace

import pytest

from baft_client.process import _device_watch, _stack
from baftd.supervision.rank_state import DeviceQueue, Probe
from scripts.harness.daemon import wait_until

C10D = "torch.distributed.distributed_c10d"


def frames(module="__main__", function="main", statement="loss.item()"):
    return [(compile(statement, "missing.py", "exec").replace(co_name=function), module, 1)]


@pytest.mark.parametrize(
    ("stack", "may_launch"),
    [
        (frames(statement="fused_adam(tensors)"), True),
        (frames(statement="file.read()"), False),
        (frames("threading", "wait", "waiter.acquire()") + frames(), False),
        (frames(statement="decode(image)") + frames("torch.utils.data._utils.fetch"), False),
        (frames("megatron.core.datasets.indexed_dataset", statement="numpy.frombuffer(view)"), False),
        ([], False),
    ],
)
def test_any_call_outside_host_code_may_launch(stack, may_launch, monkeypatch):
    monkeypatch.delitem(sys.modules, "torch_npu", raising=False)
    for has_device in (False, True):
        monkeypatch.setitem(sys.modules, "torch.cuda", SimpleNamespace(_initialized=has_device))
        assert _stack.may_launch(stack) == (has_device and may_launch)


@pytest.fixture
def queue_at(monkeypatch):
    watch = _device_watch.DeviceWatch()
    watch.read_queue = lambda: (DeviceQueue.PENDING, 9)

    def probe(now, stack=None, **counts):
        monkeypatch.setattr(_device_watch, "time", SimpleNamespace(monotonic=lambda: now))
        return watch.complete(Probe([], counts, {"used": 5, "unused": 0}), stack or frames()).queue

    return probe


def test_the_backend_is_asked_only_while_a_rank_is_still(queue_at):
    queues = [queue_at(now, used=count) for now, count in [(100, 6), (109, 6), (110, 6), (115, 7), (125, 7)]]
    assert queues == ["", "", "pending", "", "pending"]


@pytest.mark.parametrize(
    ("stack", "counts", "is_asked"),
    [
        (frames(C10D, "barrier"), {"used": 6, "unused": 0}, True),
        (frames(C10D, "barrier"), {"used": 6, "unused": 1}, False),
        (frames(C10D, "barrier"), {"used": 6, "new": 1}, False),
        (frames(C10D, "batch_isend_irecv"), {"used": 6}, False),
        (frames(C10D, "_new_process_group_helper"), {"used": 6}, False),
    ],
)
def test_the_backend_is_not_asked_while_it_may_create_a_communicator(queue_at, stack, counts, is_asked):
    queue_at(0, stack, **counts)
    assert bool(queue_at(60, stack, **counts)) == is_asked


def test_reading_the_queue_is_no_movement():
    assert Probe(queue=DeviceQueue.PENDING, completed=9) == Probe()


@pytest.fixture
def bindings(monkeypatch):
    """Return PyTorch's native module, as in a build for CUDA."""
    torch = pytest.importorskip("torch")
    monkeypatch.delitem(sys.modules, "torch_npu", raising=False)
    monkeypatch.setattr(torch._C._distributed_c10d, "_dump_nccl_trace_json", None, raising=False)
    monkeypatch.setattr(torch.version, "hip", None)
    return torch._C._distributed_c10d


def read_queue():
    from baft_torch._dist.flight_recorder import read_queue

    return read_queue()


def dump_of(*groups):
    names = [f"last_{name}_collective" for name in ("enqueued", "started", "completed")]
    statuses = {number: dict(zip(names, map(str, group), strict=True)) for number, group in enumerate(groups)}

    def dump(includeCollectives=True):  # noqa: N803
        assert not includeCollectives, "that would query the device"
        return json.dumps({"pg_status": statuses}).encode()

    return dump


@pytest.mark.parametrize(
    ("groups", "expected"),
    [
        ([], ("", 0)),
        ([(-1, -1, -1)], ("", 0)),
        ([(7, -1, 7), (3, -1, 3)], ("empty", 10)),
        ([(7, -1, 7), (1, -1, -1)], ("pending", 7)),
        ([(7, 7, 7), (5, 3, 3)], ("not_started", 10)),
        ([(9, 7, 7), (5, 4, 3)], ("started", 10)),
    ],
)
def test_the_flight_recorder_tells_what_the_device_waits_for(bindings, groups, expected):
    bindings._dump_nccl_trace_json = dump_of(*groups)
    assert read_queue() == expected


def test_each_backend_is_asked_only_if_that_cannot_hang(bindings, monkeypatch):
    assert read_queue() == ("", 0)
    bindings._dump_nccl_trace_json = lambda **_: b"{}"
    assert read_queue() == ("", 0)

    bindings._dump_nccl_trace_json = dump_of((7, -1, 7))
    monkeypatch.setattr("torch.version.hip", "7.0")
    assert read_queue() == ("", 0)

    hccl = SimpleNamespace(_distributed_c10d=SimpleNamespace(_dump_hccl_trace_json=dump_of((4, 4, 3))))
    monkeypatch.setitem(sys.modules, "torch_npu", SimpleNamespace(_C=hccl))
    assert read_queue() == ("started", 3)


def record_by_hook(monkeypatch, bindings, name, *groups):
    """Fill the recorder that PyTorch 2.15 keeps for the backend `name`. That of Gloo always has a pending operation."""
    dumps = {"gloo": dump_of((50, -1, 49)), name: dump_of(*groups)}

    def dump(includeCollectives=True, backend="gloo"):  # noqa: N803
        return dumps.get(backend, dump_of())(includeCollectives)

    monkeypatch.setattr(bindings, "_dump_fr_trace_json", dump, raising=False)


@pytest.mark.parametrize("hip", [None, "7.0"])
@pytest.mark.parametrize("name", ["nccl2", "nccl-lazy"])
def test_the_recorders_of_the_new_nccl_backends_are_read(bindings, monkeypatch, name, hip):
    monkeypatch.setattr("torch.version.hip", hip)
    bindings._dump_nccl_trace_json = dump_of()
    record_by_hook(monkeypatch, bindings, name, (8, -1, 7))
    assert read_queue() == ("pending", 7)
    record_by_hook(monkeypatch, bindings, name, (8, -1, 8))
    assert read_queue() == ("empty", 8)


@pytest.mark.parametrize(
    ("legacy", "new", "expected"),
    [
        ((3, 3, 3), (8, -1, 7), "pending"),
        ((4, 3, 3), (8, -1, 7), "pending"),
        ((4, 4, 3), (8, -1, 7), "started"),
        ((4, 3, 3), (8, -1, 8), "not_started"),
    ],
)
def test_a_backend_that_records_no_starts_is_not_judged_by_another(bindings, monkeypatch, legacy, new, expected):
    bindings._dump_nccl_trace_json = dump_of(legacy)
    record_by_hook(monkeypatch, bindings, "nccl2", new)
    assert read_queue()[0] == expected


@pytest.mark.parametrize(
    ("device_type", "version", "variables", "expected"),
    [
        ("cuda", "2.15.0+cu130", {}, True),
        ("cuda", "2.6.0", {}, False),
        ("cuda", "2.6.0", {"TORCH_NCCL_TRACE_BUFFER_SIZE": "100"}, True),
        ("cuda", "2.15.0", {"TORCH_FR_BUFFER_SIZE": "0", "TORCH_NCCL_TRACE_BUFFER_SIZE": "100"}, False),
        ("npu", "2.15.0", {}, False),
        ("npu", "2.6.0", {"TORCH_HCCL_TRACE_BUFFER_SIZE": "100"}, True),
    ],
)
def test_a_recorder_is_expected_only_where_it_is_on(bindings, monkeypatch, device_type, version, variables, expected):
    from torch.torch_version import TorchVersion

    from baft_torch._dist.flight_recorder import should_be_readable

    monkeypatch.setattr("torch.__version__", TorchVersion(version))
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert should_be_readable(device_type) == expected


def test_a_real_flight_recorder_is_understood(bindings):
    """Gloo's recorder is the same code as NCCL's."""
    import torch

    if not hasattr(bindings, "_dump_fr_trace_json"):
        pytest.skip("Gloo has no flight recorder in this PyTorch")
    bindings._dump_nccl_trace_json = bindings._dump_fr_trace_json
    _, before = read_queue()
    gloo = torch.distributed.ProcessGroupGloo
    options = gloo._Options()
    options._devices = [gloo.create_device(hostname="127.0.0.1")]
    # Like NCCL's one watchdog. Two threads can record their completions out of order, which leaves the older number.
    options._threads = 1
    group = gloo(torch.distributed.HashStore(), 0, 1, options)
    for _ in range(3):
        group.allreduce([torch.ones(1)]).wait()
    wait_until(lambda: read_queue()[1] == before + 3, "three completed collectives")
