"""Pins the slots of one layout in a background thread.

A thread alone would not be enough, because a long pinning call blocks training too:

- Other threads' CUDA calls wait. One call for 94 GB stalled a GPU for 11.6 s, and calls for 1 GB each still for up to 2
  s (https://github.com/vllm-project/vllm/pull/51414). Slots are therefore pinned in pieces, with pauses.
- The driver holds `mmap_lock` for reading while it pins, so `mmap`, `munmap` and `fork` wait (`os_lock_user_pages` in
  NVIDIA's open-gpu-kernel-modules). The page tables are therefore filled before the call.
- Some of the driver's locks are shared by all processes of a node (https://github.com/NVIDIA/TensorRT-LLM/pull/17773),
  so each rank uses only one thread.
- A batched copy that spans two registrations fails (https://github.com/sgl-project/sglang/pull/36798), so every copy is
  split between pieces.

Ascend needs an address aligned to 4 KiB. CANN's reference for `aclrtHostRegisterV2` mentions neither locks nor spanning
copies, so the rules for CUDA are applied there too.

None of this was measured with baftd on an accelerator. A job that is limited by its launch rate will run slower while
it pins. The simulated site lets ranks pin concurrently and delays no launch, whereas a driver that serializes the ranks
delays the first commit.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial

from baft_client.device.host_memory import HostMemory
from baft_client.device.interface import SlotMemory
from baft_client.device.streams import poll_until
from baft_client.snapshot.mapped_slot import populate_pages
from baftd.checkpoint.model.slot_state import SlotState
from baftd.errors import Degraded, FormatError
from baftd.memory.slot_file import SlotFile

__all__ = ["SlotPinner"]

PAUSE_SHARE = 0.25
"""The pause after pinning a piece, as a fraction of the time that it took. It lets other threads into the driver."""
BACKING_POLL = 0.5
"""Seconds between checks for slots that have received their memory."""
STALL_TIMEOUT = 600.0
"""Seconds that `wait` allows without a new piece being pinned. A bounce buffer is allocated in one call."""


class _Stopped(Exception):
    """Unwinds the thread from between two pieces."""


class SlotPinner:
    """Pins each slot as soon as it has memory, the granted one first, or allocates bounce buffers instead."""

    def __init__(self, memory: HostMemory, files: Mapping[int, SlotFile]) -> None:
        self._on_change: Callable[[], None] = lambda: None
        self._memory = memory
        self._files = files
        self._slots = {slot: SlotMemory(file.address, file.capacity) for slot, file in files.items()}
        self._valid: dict[int, range] = {}
        """For each ready slot, the generations of a grant under which it still has the pinned pages."""
        self._granted: dict[int, int] = {}
        """The generations of the granted slots that are not ready."""
        self._errors: dict[int, Exception] = {}
        self._needs_buffer: int | None = None
        self._pieces = 0
        self._urgent = self._stopped = False
        self._lock = threading.Lock()
        self._wake = threading.Event()
        self._thread: threading.Thread | None = None

    @property
    def unpinned(self) -> list[int]:
        """The slots that are still to be pinned. Any thread."""
        return [slot for slot in self._files if slot not in self._valid and slot not in self._errors]

    def start(self, on_change: Callable[[], None], reserve: Callable[[int, int], bool]) -> None:
        """Start the thread, which calls `on_change` when a slot has become ready. See `HostMemory.reserve`."""
        self._on_change, self._memory.reserve = on_change, reserve
        thread = threading.Thread(target=self._run, name="baft-pin", daemon=True)
        with suppress(RuntimeError):  # the interpreter is exiting, so `is_ready` does the work
            thread.start()
            self._thread = thread

    def on_grant(self, slot: int, generation: int) -> None:
        """Give priority to a slot. The grant may be the duplicate of one that is in use. Any thread."""
        with self._lock:
            if slot not in self._valid or generation >= self._valid[slot].stop:
                self._request(slot, generation)

    def _request(self, slot: int, generation: int) -> None:
        self._valid.pop(slot, None)
        self._granted[slot] = generation
        self._wake.set()

    def is_ready(self, slot: int, generation: int) -> bool:
        """Return whether a device can copy for this unused grant now. If the last attempt failed, raise its error."""
        with self._lock:
            error = self._errors.pop(slot, None)
            if generation not in self._valid.get(slot, ()):
                self._request(slot, generation)
            elif not self._memory.lacks_buffer(self._slots[slot]):
                self._valid[slot] = range(generation, generation + 2)
                return True
            elif error is None:
                self._needs_buffer = slot
                self._wake.set()
        if error is not None:
            raise error
        if self._thread is None:
            self._work()
        return False

    def wait(self, slot: int, generation: int) -> None:
        """Wait for `is_ready`, and pin without pauses meanwhile. Raises `Degraded`."""
        self._urgent, pieces = True, self._pieces
        try:
            while not poll_until(partial(self.is_ready, slot, generation), STALL_TIMEOUT):
                if pieces == self._pieces:
                    raise Degraded(
                        f"the driver has pinned no memory for {STALL_TIMEOUT:g} s.",
                        hint="Check the device and the kernel log.",
                    )
                pieces = self._pieces
        finally:
            self._urgent = False

    def stop(self) -> None:
        """Pin no further piece."""
        self._stopped = True
        self._wake.set()

    def close(self) -> None:
        """Stop, and wait for the driver call in progress, whose memory must stay mapped."""
        self.stop()
        if self._thread is not None:
            self._thread.join()

    def _run(self) -> None:
        while not self._stopped:
            if not self._work():
                self._wake.wait(BACKING_POLL if self.unpinned else None)
                self._wake.clear()

    def _work(self) -> bool:
        """Allocate one buffer or pin one slot. Return False if there is nothing to do."""
        with self._lock:
            slot, generations = self._choose() if self._needs_buffer is None else (self._needs_buffer, None)
        if slot is None:
            return False
        failure = None
        try:
            if generations is None:
                self._memory.add_buffer()
            else:
                self._pin(slot)
        except _Stopped:
            return True
        except Exception as error:  # noqa: BLE001 - raised by `is_ready`
            failure = error
        with self._lock:
            self._needs_buffer = None
            self._granted.pop(slot, None)
            if failure is not None:
                self._errors[slot] = failure
            elif generations is not None:
                self._valid[slot] = generations
        self._on_change()
        return True

    def _pin(self, slot: int) -> None:
        pin = partial(self._memory.pin, self._slots[slot], replaced=True, pace=self._pace)
        try:
            pin()
        except Degraded:  # a passing error must not cost a snapshot that may be due much later
            pin()

    def _choose(self) -> tuple[int | None, range | None]:
        """Return the slot that will be needed first, and its entry for `_valid`."""
        for slot, generation in self._granted.items():
            return slot, range(generation, generation + 2)
        backed = []
        for slot in self.unpinned:
            try:
                state, generation = self._files[slot].read_state()
                if self._files[slot].is_backed:  # pinning a sparse slot would allocate memory that nobody has counted
                    backed.append((state is not SlotState.FREE, slot, generation))
            except (FormatError, OSError) as error:
                self._errors[slot] = error
        if not backed:
            return None, None
        _, slot, generation = min(backed)
        # Backing and the grant each consume a generation that the header lacks. Replacing the pages takes a third.
        return slot, range(generation, generation + 3)

    @contextmanager
    def _pace(self, piece: range) -> Iterator[None]:
        if self._stopped:
            raise _Stopped
        populate_pages(piece)  # or the page faults would happen under the driver's locks
        began = time.monotonic()
        yield
        self._pieces += 1
        if not self._urgent:
            time.sleep(min(1.0, PAUSE_SHARE * (time.monotonic() - began)))
