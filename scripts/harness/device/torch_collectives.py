"""Process-group backends that serve only simulated device tensors: "nccl", "hccl" and "occl".

An operation runs on its communicator's stream, which comes from torch's pool of 32, as in ProcessGroupNCCL. `Work.wait`
makes the current stream wait for it without blocking the host.

Gloo moves the data. If gloo fails, for example because a peer died, the stream stays blocked, as it does with NCCL.

These aspects differ from hardware:

- An operation ends when the peers' hosts have issued it, even if their devices have not reached it.
- The host blocks when an operator reads a result that has not arrived. After a failure, it reads the old values.
- No watchdog aborts the process, and `Work.is_completed` does not follow the device.
"""

from __future__ import annotations

import atexit
import datetime
import functools
import logging
import threading
import time
import types
import warnings
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d
from torch.utils._pytree import tree_leaves, tree_map_only

from scripts.harness.device.simulator import Simulator

__all__ = ["BACKENDS", "register_process_group"]

BACKENDS = {"cuda": "nccl", "npu": "hccl", "other": "occl"}
OPERATORS = (
    "allreduce_", "allreduce_coalesced_", "broadcast_", "reduce_", "gather_", "scatter_", "allgather_",
    "_allgather_base_", "allgather_coalesced_", "allgather_into_tensor_coalesced_", "reduce_scatter_",
    "_reduce_scatter_base_", "reduce_scatter_tensor_coalesced_", "alltoall_", "alltoall_base_", "send", "recv_",
    "barrier",
)  # fmt: skip
EXIT_TIMEOUT = 5.0
"""Seconds to wait at exit for unfinished operations."""

_C10D: Any = torch._C._distributed_c10d
_libraries: list[torch.library.Library] = []


class _ProcessGroupNCCL(_C10D.ProcessGroupGloo):
    """Stands in for the class that `init_process_group` creates for the name "nccl"."""

    Options = types.SimpleNamespace

    def __init__(self, store: Any, rank: int, size: int, options: Any) -> None:
        super().__init__(store, rank, size, options._timeout)


class _Collectives:
    """Implements the c10d operators for device tensors."""

    def __init__(self, simulator: Simulator) -> None:
        self._simulator = simulator
        self._streams: dict[tuple[object, ...], torch.Stream] = {}
        self._threads: list[threading.Thread] = []

    def run(self, name: str, *arguments: Any, **keywords: Any) -> Any:
        """Start the operator `name` on host copies of its tensors, and return its result for the device tensors."""
        operator = getattr(torch.ops.c10d, name).default
        given = (
            dict(zip((argument.name for argument in operator._schema.arguments), arguments, strict=False)) | keywords
        )
        device = tree_leaves(arguments)[0].device
        group = _C10D.ProcessGroup.unbox(given["process_group"])
        host = tree_map_only(torch.Tensor, lambda tensor: torch.ops.simulated.peek(tensor.detach()), given)
        host["process_group"] = _host_group(group, device).boxed()
        returned = operator(**host)
        work = _C10D.Work.unbox(returned[-1] if isinstance(returned, tuple) else returned)
        if name == "barrier":
            work.wait()
            torch.accelerator.current_stream(device).synchronize()
            return returned

        written = [key for key in given if key.startswith("output") or (key == "tensors" and name != "send")]
        results = list(zip(*(tree_leaves([each[key] for key in written]) for each in (given, host)), strict=True))
        stream = self._stream(device, (device, group.group_name, given.get("src"), given.get("dst")))
        stream.wait_stream(torch.accelerator.current_stream(device))
        future: Any = torch.futures.Future(devices=[device])
        with stream, torch.no_grad():
            ticket = self._simulator.hold(stream.stream_id)
            for tensor, values in results:
                torch.ops.simulated.expect_result(tensor.detach(), values)
                tensor.detach().record_stream(stream)
            future.set_result([tensor for tensor, _ in results] or given.get("tensors") or given["input_tensors"])
        thread = threading.Thread(target=self._finish, args=(name, work, results, ticket), daemon=True)
        thread.start()
        self._threads = [*filter(threading.Thread.is_alive, self._threads), thread]
        boxed = _C10D._create_work_from_future(future).boxed()
        return (arguments[0], boxed) if isinstance(returned, tuple) else boxed

    def join(self) -> None:
        """Wait for unfinished operations, because a thread that returns from gloo during shutdown aborts Python."""
        deadline = time.monotonic() + EXIT_TIMEOUT
        for thread in self._threads:
            thread.join(max(0.0, deadline - time.monotonic()))

    def _stream(self, device: torch.device, key: object) -> torch.Stream:
        if key not in self._streams:
            self._streams[key] = torch.Stream(device)
        return self._streams[key]

    def _finish(self, name: str, work: Any, results: list[tuple[torch.Tensor, torch.Tensor]], ticket: int) -> None:
        try:
            work.wait()
        except RuntimeError as error:
            logging.getLogger(__name__).warning("The simulated %s failed, so its stream stays blocked: %s", name, error)
        else:
            self._simulator.release(ticket)
        finally:
            for tensor, values in results:
                torch.ops.simulated.deliver_result(tensor.detach(), values)


def _host_group(group: Any, device: torch.device) -> Any:
    """Return a process group that sends host tensors through the backend that `group` has for the device."""
    host = _C10D.ProcessGroup(dist.HashStore(), group.rank(), group.size())
    host._register_backend(torch.device("cpu"), host.BackendType.GLOO, group._get_backend(device))
    host._set_default_backend(host.BackendType.GLOO)
    return host


def _create_gloo(store: Any, rank: int, size: int, timeout: datetime.timedelta) -> Any:
    return _C10D.ProcessGroupGloo(store, rank, size, timeout)


def register_process_group(flavor: str, simulator: Simulator) -> None:
    """Make the flavor's backend available to `init_process_group`, as the default for its device type."""
    if flavor == "cuda":
        torch.cuda.nccl.version = lambda: (2, 27, 0)
        _C10D._dump_nccl_trace_json = getattr(_C10D, "_dump_fr_trace_json", None)  # Gloo's recorder
        timeout = datetime.timedelta(minutes=10)
        vars(distributed_c10d).update(
            ProcessGroupNCCL=_ProcessGroupNCCL, _NCCL_AVAILABLE=True, default_pg_nccl_timeout=timeout
        )
    else:
        dist.Backend.register_backend(BACKENDS[flavor], _create_gloo, devices=[flavor])
    collectives = _Collectives(simulator)
    atexit.register(collectives.join)
    library = torch.library.Library("c10d", "IMPL")
    _libraries.append(library)
    key = "CUDA" if flavor == "cuda" else "PrivateUse1"
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "(?s).*Overriding a previously registered kernel")
        for name in OPERATORS:
            library.impl(name, functools.partial(collectives.run, name), key, allow_override=True)
