"""Copy CUDA tensors into page-locked slot memory on a dedicated stream.

At the step boundary, the copy stream waits for the compute stream, so that it sees the complete state. Without copy
windows, it then copies all stable tensors while the next step computes. With copy windows (`gated`), it waits at each
`anchor` for the kernels launched so far, and then copies up to the window's byte budget. The transfer thus runs in the
idle gap that follows on the device, and the host never blocks. At the staging barrier, the copier enqueues the
remaining bytes and makes the compute stream wait for the copy stream, so no update runs before the last byte is read.
Volatile tensors are copied on the compute stream, so that no later kernel can modify them first.

Gap lengths can only be measured on the device. Timing events are recorded before and after each gap (`anchor`,
`passed`) and read at a later step boundary. Once a step's gaps are known, each gets bytes in proportion to its length
and the last gets the remainder. Until then the budgets come from the copy plan, which sees only host-side waits.

To detect mutation, each tensor is sampled twice and the host compares the samples: on the compute stream at the step
boundary, before anything can modify it, and on the copy stream after the last byte.
"""

from __future__ import annotations

import ctypes
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import torch

from baft_client.adapter.device_budget import PIECE, GapEstimator, RemainingBytes
from baft_client.source import Source
from baftd.telemetry import get_logger

__all__ = ["CudaCopier"]

SAMPLE_SIZE = 16
"""Number of elements per tensor sampled for the mutation check."""
POLL_INTERVAL = 0.0002
"""Seconds between event queries when the host has to wait."""
MAX_PENDING_GAPS = 4096
"""Maximum number of gaps whose timing has not been read yet. Older ones are dropped."""

_CUDA: Any = torch.cuda
"""Typed as Any because the stubs omit most of the functions used here."""


@dataclass
class _DeviceCopy:
    """The state of one snapshot on one device."""

    stream: Any
    """The copy stream."""
    stable: list[tuple[torch.Tensor, torch.Tensor]]
    """(source, destination) byte views for each stable tensor."""
    remainder: RemainingBytes
    """The bytes of `stable` that are not enqueued yet."""
    sampled: list[tuple[str, torch.Tensor]]
    """The stable tensors with their names, for the mutation check."""
    before: list[torch.Tensor] = field(default_factory=list)
    after: list[torch.Tensor] = field(default_factory=list)
    """Samples taken at the step boundary (`before`) and after the copy (`after`)."""
    event: Any = None
    """Event recorded after the last enqueued work."""


class CudaCopier:
    """Implements `DeviceCopier` for CUDA. `tensor_of` maps a source to its device tensor."""

    def __init__(self, tensor_of: Callable[[Source], torch.Tensor]) -> None:
        self._tensor_of = tensor_of
        self._registered: list[int] = []
        self._views: dict[tuple[int, int], torch.Tensor] = {}
        self._streams: dict[torch.device, Any] = {}
        self._devices: dict[torch.device, _DeviceCopy] = {}
        self._window_bytes = self._background_bytes = self._barrier_bytes = 0
        self._at_barrier = self._windows_disabled = False
        self._open_gaps: list[tuple[int, Any, Any]] = []
        self._gaps: deque[tuple[int, Any, Any]] = deque(maxlen=MAX_PENDING_GAPS)
        self._gap_lengths = GapEstimator()
        self._log = get_logger("torch")

    def slots(self, ranges: Sequence[tuple[int, int]]) -> None:
        """Page-lock the mapped slots so that copies into them are asynchronous, and unregister the previous ones."""
        self.cancel()
        runtime = _CUDA.cudart()
        for address in self._registered:
            runtime.cudaHostUnregister(address)
        self._registered.clear()
        self._views.clear()
        for address, nbytes in ranges:
            code = int(runtime.cudaHostRegister(address, nbytes, 0))
            if code == 0:
                self._registered.append(address)
            else:
                # Copies into pageable memory still work, but the driver stages them, which is slower.
                self._log.warning(
                    "not_registered",
                    bytes=nbytes,
                    code=code,
                    note="cudaHostRegister failed, so copies to the slot are slower",
                )

    # ------------------------------------------------------------ from step boundary to staging barrier

    def start(self, jobs: Sequence[tuple[Source, int]], *, gated: bool = False) -> None:
        """Enqueue the copy of each source to its address, without blocking.

        If `gated`, enqueue only the volatile sources and leave the stable ones to the copy windows.
        """
        self._reset()
        self._read_gaps()
        self._window_bytes = self._background_bytes = self._barrier_bytes = 0
        self._at_barrier = False
        by_device: dict[torch.device, list[tuple[Source, torch.Tensor, torch.Tensor]]] = {}
        for source, address in jobs:
            tensor = self._tensor_of(source)
            by_device.setdefault(tensor.device, []).append((source, tensor, self._view(address, source.entry.nbytes)))
        for device, work in by_device.items():
            self._start_on(device, work)
            if not gated:
                self._background_bytes += self._enqueue(device, None)

    def _start_on(self, device: torch.device, work: list[tuple[Source, torch.Tensor, torch.Tensor]]) -> None:
        compute = _CUDA.current_stream(device)
        copy_stream = self._streams.get(device)
        if copy_stream is None:
            copy_stream = self._streams[device] = _CUDA.Stream(device)
        stable = [(_bytes_of(tensor), view) for source, tensor, view in work if source.entry.kind == "stable"]
        sampled = [(source.entry.name, tensor) for source, tensor, _ in work if source.entry.kind == "stable"]
        remainder = RemainingBytes([tensor.numel() for tensor, _ in stable], PIECE)
        copy = self._devices[device] = _DeviceCopy(copy_stream, stable, remainder, sampled)
        with torch.no_grad(), _CUDA.device(device):
            for source, tensor, view in work:
                if source.entry.kind == "volatile":
                    view.copy_(_bytes_of(tensor), non_blocking=True)
            copy.before = [_sample(tensor) for _, tensor in copy.sampled]
            copy_stream.wait_stream(compute)
            copy.event = _record_event(copy_stream)

    def anchor(self, ordinal: int, budget: int) -> None:
        """Enqueue up to `budget` bytes for the gap after the last launched kernel. Never blocks or raises.

        Nothing is enqueued during graph capture, because the copy would become part of the graph. A CUDA error is
        logged once and defers the copy to the staging barrier. If it fails there too, the snapshot counts as torn.
        """
        if self._at_barrier or self._windows_disabled:
            return
        try:
            if not _CUDA.is_current_stream_capturing():
                self._anchor(ordinal, budget)
        except RuntimeError as error:
            self._disable_windows(error)

    def _disable_windows(self, error: RuntimeError) -> None:
        self._windows_disabled = True
        self._log.warning(
            "no_windows",
            why=str(error),
            note="copy windows are disabled: device tensors are copied just before the optimizer update",
        )

    def _anchor(self, ordinal: int, budget: int) -> None:
        for device, copy in self._devices.items():
            compute = _CUDA.current_stream(device)
            start_event = _CUDA.Event(enable_timing=True)
            start_event.record(compute)
            self._open_gaps.append((ordinal, start_event, compute))
            share = self._gap_lengths.share(ordinal, copy.remainder.left, PIECE)
            limit = budget if share is None else share
            if copy.remainder.left and limit > 0:
                copy.stream.wait_event(start_event)
                enqueued = self._enqueue(device, limit)
                self._window_bytes += enqueued
                if share is None:
                    budget -= enqueued

    def passed(self, ordinal: int) -> None:
        """Record the end of a gap, after the awaited operation has been launched. Never raises."""
        still_open = []
        for number, start_event, compute in self._open_gaps:
            if number != ordinal or self._windows_disabled:
                still_open.append((number, start_event, compute))
                continue
            try:
                if not _CUDA.is_current_stream_capturing():
                    end_event = _CUDA.Event(enable_timing=True)
                    end_event.record(compute)
                    self._gaps.append((number, start_event, end_event))
            except RuntimeError as error:
                self._disable_windows(error)
        self._open_gaps = still_open

    def _read_gaps(self) -> None:
        """Read the durations of the gaps that have completed."""
        durations = []
        while self._gaps and self._gaps[0][2].query():
            number, start_event, end_event = self._gaps.popleft()
            durations.append((number, start_event.elapsed_time(end_event)))
        self._gap_lengths.record(durations)

    def rest(self) -> None:
        """Run the staging barrier: enqueue the remaining bytes and order later kernels after them. Never blocks."""
        if self._at_barrier:
            return
        self._at_barrier = True
        self._open_gaps.clear()
        for device, copy in self._devices.items():
            self._barrier_bytes += self._enqueue(device, None)
            with torch.no_grad(), _CUDA.device(device), _CUDA.stream(copy.stream):
                copy.after = [_sample(tensor) for _, tensor in copy.sampled]
                copy.event = _record_event(copy.stream)
            _CUDA.current_stream(device).wait_event(copy.event)

    def arrived(self) -> bool:
        """Return True if all enqueued copies have completed."""
        return all(copy.event.query() for copy in self._devices.values())

    def copied(self) -> tuple[int, int, int]:
        """Return the stable bytes enqueued since `start`: in windows, outside windows, and at the staging barrier."""
        return self._window_bytes, self._background_bytes, self._barrier_bytes

    def flush(self, deadline: float) -> bool:
        """Run the staging barrier and wait for the copies. Return False if that takes over `deadline` seconds."""
        self.rest()
        until = time.monotonic() + deadline
        while not self.arrived():
            if time.monotonic() > until:
                return False
            time.sleep(POLL_INTERVAL)
        return True

    def cancel(self) -> None:
        """Wait until nothing writes to the slot, since an enqueued copy cannot be canceled."""
        for copy in self._devices.values():
            copy.event.synchronize()
        self._reset()

    def check(self) -> str | None:
        """Return the name of a tensor whose sampled elements changed during the copy. Waits for the copy stream."""
        for copy in self._devices.values():
            with _CUDA.stream(copy.stream):
                for (name, _), before, after in zip(copy.sampled, copy.before, copy.after, strict=True):
                    if not torch.equal(before, after):
                        return name
        return None

    # ------------------------------------------------------------ internals

    def _reset(self) -> None:
        self._devices.clear()
        self._open_gaps.clear()

    def _enqueue(self, device: torch.device, budget: int | None) -> int:
        """Enqueue up to `budget` of the remaining bytes (all if None), and return the number enqueued."""
        copy, enqueued = self._devices[device], 0
        with torch.no_grad(), _CUDA.device(device), _CUDA.stream(copy.stream):
            for index, begin, end in copy.remainder.take(budget):
                tensor, view = copy.stable[index]
                view[begin:end].copy_(tensor[begin:end], non_blocking=True)
                enqueued += end - begin
            if enqueued:
                copy.event = _record_event(copy.stream)
        return enqueued

    def _view(self, address: int, nbytes: int) -> torch.Tensor:
        """Return a uint8 tensor that views slot memory."""
        view = self._views.get((address, nbytes))
        if view is None:
            memory = (ctypes.c_uint8 * nbytes).from_address(address)
            view = self._views[address, nbytes] = torch.from_numpy(np.ctypeslib.as_array(memory))
        return view


def _record_event(stream: Any) -> Any:
    """Record and return an event after all work enqueued on the stream."""
    event = _CUDA.Event()
    event.record(stream)
    return event


def _flat(tensor: torch.Tensor) -> torch.Tensor:
    """Return a 1-D view of a dense tensor in memory order."""
    return torch.as_strided(tensor.detach(), (tensor.numel(),), (1,), tensor.storage_offset())


def _bytes_of(tensor: torch.Tensor) -> torch.Tensor:
    return _flat(tensor).view(torch.uint8)


def _sample(tensor: torch.Tensor) -> torch.Tensor:
    """Return the bytes of up to SAMPLE_SIZE evenly spaced elements."""
    flat = _flat(tensor)
    taken = flat[:: max(1, flat.numel() // SAMPLE_SIZE)][:SAMPLE_SIZE]
    return taken.clone(memory_format=torch.contiguous_format).view(torch.uint8)
