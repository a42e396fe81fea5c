"""Makes small shards take the time of large ones.

A shard has a few tensors of `PIECE` real bytes. Moving at least one piece takes the time of its nominal size;
headers and auxiliary state are smaller, and take none. The rates are assumptions, not measurements of any machine.
"""

import errno
import importlib
import os
import re
from dataclasses import dataclass

from tests.site.kernel import kernel
from tests.site.system import replace

PIECE = 16 << 10
DISK_BLOCK = PIECE // 4
"""Durable writes move less at once, because a canceled write cannot take back the blocks that the disk has queued."""
FILE_OVERHEAD = 12 << 10
"""The bytes of a slot that are not tensors."""
AUX_CAPACITY = 1024
"""The part of them that is for auxiliary state."""


@dataclass(frozen=True)
class Rates:
    """Nominal GB/s, for one thread unless the name starts with `node_`."""

    allocate: float = 1.5
    pin: float = 2.0
    digest: float = 4.0
    copy: float = 10.0
    device_link: float = 25.0
    network: float = 1.5
    disk: float = 0.75
    node_memory: float = 200.0
    node_network: float = 12.0
    node_disk: float = 5.0


class Hardware:
    """The memory bus, network interface and storage link of one node. Each serves its requests in order."""

    def __init__(self, spec):
        self.rates = spec.rates
        self.storage_fault = None
        self._devices_share_memory = spec.devices_share_memory
        self.gb_per_byte = spec.shard_gb / spec.shard_bytes
        self._busy_until = dict.fromkeys(["memory", "sending", "receiving", "disk"], 0.0)

    def _reserve(self, resource, nbytes, node_rate, thread_rate):
        gigabytes = nbytes * self.gb_per_byte
        end = self._busy_until[resource] = max(kernel.now, self._busy_until[resource]) + gigabytes / node_rate
        return max(end - kernel.now, gigabytes / thread_rate * (0.9 + 0.2 * kernel.random.random()))

    def reserve_memory(self, nbytes, operation):
        """Return the seconds that `operation`, a field of `Rates`, takes from now."""
        return self._reserve("memory", nbytes, self.rates.node_memory, getattr(self.rates, operation))

    def stall(self, seconds):
        """Serve no request for memory or the network that arrives within `seconds`, until they are over."""
        for resource in ("memory", "sending", "receiving"):
            self._busy_until[resource] = max(self._busy_until[resource], kernel.now + seconds)

    def lock_inode(self, inode, seconds):
        """Return the seconds from now until a call ends that holds a tmpfs file's lock for `seconds`."""
        self._busy_until[inode] = max(kernel.now, self._busy_until.get(inode, 0.0)) + seconds
        return self._busy_until[inode] - kernel.now

    def copy_from_device(self, nbytes):
        """Return the seconds that a device's copy engine takes from now."""
        if self._devices_share_memory:
            return self.reserve_memory(nbytes, "device_link")
        return nbytes * self.gb_per_byte / self.rates.device_link

    def send(self, nbytes, receiver):
        sending = self._reserve("sending", nbytes, self.rates.node_network, self.rates.network)
        receiving = receiver._reserve("receiving", nbytes, receiver.rates.node_network, self.rates.network)
        kernel.sleep(max(sending, receiving))

    def use_disk(self, nbytes):
        while self.storage_fault == "hang":
            kernel.sleep(1)
        if self.storage_fault == "fail":
            raise OSError(errno.ESTALE, os.strerror(errno.ESTALE))
        kernel.sleep(self._reserve("disk", nbytes, self.rates.node_disk, self.rates.disk))


def use_memory(nbytes, operation):
    if nbytes >= PIECE:
        kernel.sleep(kernel.process.node.hardware.reserve_memory(nbytes, operation))


def _allocate(fd, offset, nbytes, *, locked=True, fallocate=os.posix_fallocate):
    """Charge unless the file has its memory. `fallocate` holds the file's inode lock, and page faults do not."""
    found = os.fstat(fd)
    missing = min(nbytes, max(found.st_size, offset + nbytes) - found.st_blocks * 512)
    if missing >= PIECE:
        hardware = kernel.process.node.hardware
        seconds = hardware.reserve_memory(missing, "allocate")
        kernel.sleep(hardware.lock_inode(found.st_ino, seconds) if locked else seconds)
    fallocate(fd, offset, nbytes)


def _use_file(fd, nbytes, operation):
    node = kernel.process.node
    if nbytes < PIECE or node is None:
        return
    path = os.readlink(f"/proc/self/fd/{fd}")
    if path.startswith(os.fspath(node.settings.shm_dir)) and "journal" not in path:
        seconds = node.hardware.reserve_memory(nbytes, operation)
        kernel.sleep(node.hardware.lock_inode(os.fstat(fd).st_ino, seconds) if operation == "copy" else seconds)
    elif "rank" in os.path.basename(path):
        node.hardware.use_disk(nbytes)


def _write_file(fd, data, offset):
    path = os.readlink(f"/proc/self/fd/{fd}") if len(data) == DISK_BLOCK else ""
    if "/durable/" not in path:
        _use_file(fd, len(data), "copy")
    elif 0 < offset < os.fstat(fd).st_size - DISK_BLOCK:  # The header comes first, and the auxiliary state last.
        kernel.process.node.hardware.use_disk(DISK_BLOCK)


def _shard_bytes(entry):
    """Leave out bookkeeping files and the rounding to pages, which would each weigh as much as gigabytes."""
    found = entry.stat()
    return 0 if re.search("journal|control|facts", entry.name) else min(found.st_size, found.st_blocks * 512)


def _scaled_constants(scale):
    """Return the sizes and rates in baftd that must shrink with the shards, in the order of import."""
    return {
        "baftd.checkpoint.serialization.shard": {
            "aux_capacity_for": lambda nbytes: 2048 if AUX_CAPACITY < nbytes < 2048 else AUX_CAPACITY
        },
        "baftd.scheduling.final_save": {"ASSUMED_SHARD_RATE": scale},
        "baftd.scheduling.profile": {"ASSUMED_RATE": scale},
        "baftd.peers.missing": {"RUN_BYTES": PIECE * 3 // 2},
        "baftd.peers.streams": {"STREAM_RATE": scale, "LIMITED_TRANSFER_RATE": scale},
        "baftd.peers.fetch": {"BUFFER_BYTES": 2 * PIECE, "BYTES_PER_CONNECTION": PIECE},
        "baftd.peers.server": {"SEND_BYTES": 2 * PIECE},
        "baftd.storage.io.writer": {"BLOCK": DISK_BLOCK},
        "baftd.storage.io.reader": {"MAX_RUN_BYTES": PIECE},
        "baftd.memory.memory_file": {"BATCH_BYTES": PIECE},
        "baftd.checkpoint.redundancy.memory_policy": {"SMALL_POOL_BYTES": 0},
        # The real bound can be a page too high, which would weigh as much as gigabytes.
        "baftd.checkpoint.redundancy.memory_estimate": {"slot_overhead": lambda *_: FILE_OVERHEAD - AUX_CAPACITY},
        "baftd.scheduling.turnaround": {"ASSUMED_PIN_RATE": scale},
        "baftd.scheduling.pacing": {"ASSUMED_LINK_RATE": scale},
        "baft_client.connection.health": {"MIN_COMMIT_RATE": scale},
        "baftd.daemon.runtime.data_movement": {"MIN_MEMORY_RATE": scale},
        "baftd.daemon.runtime.throttle": {"UNTHROTTLED_BYTES": PIECE, "THROTTLE_QUANTUM": PIECE},
        "baftd.daemon.slots.backing": {"MIN_BACKING_RATE": scale},
        "baftd.daemon.slots.replica_store": {"MAX_AUX_BYTES": PIECE // 2},
        "baftd.daemon.slots.nonfinite": {"SAMPLE_BYTES": 256, "SUSPECT_BYTES": PIECE},
        "baftd.daemon.slots.parity_store": {"BUFFER_ALIGNMENT": 4096, "DECODE_BATCH_BYTES": 2 * PIECE},
        "baftd.daemon.handlers.provision": {"SMALL_POOL_BYTES": 0},
        "baft_client.device.streams": {"MIN_POLL_INTERVAL": 0.02, "MAX_POLL_INTERVAL": 0.05},  # to save real time
        "baft_client._parallel": {"PIECE_BYTES": PIECE},
        "baft_client.device.host_memory": {"PIN_BYTES": PIECE},
        "baft_client.device._reader": {"BUFFER_BYTES": 8 * PIECE},
        "baft_client.snapshot._replicas": {"CHEAP_BYTES": scale},
        "baft_client.snapshot.device_shard": {"SMALL_BYTES": scale},
        "baft_client.snapshot.pending": {"MIN_POLL_INTERVAL": 0.02, "MAX_POLL_INTERVAL": 0.05},
    }


def install(spec):
    def scale(value):
        return value * spec.shard_bytes / (spec.shard_gb * 1e9)

    for name, constants in _scaled_constants(scale).items():
        module = importlib.import_module(name)
        replace(module, **{key: scale(vars(module)[key]) if new is scale else new for key, new in constants.items()})

    from baft_client.engine import fallback
    from baft_client.snapshot import device_shard
    from baftd.daemon.runtime import workers
    from baftd.daemon.slots import peak_sampling
    from baftd.memory import arena, memory_file, preflight
    from baftd.peers.timeouts import TransferTimeouts
    from baftd.system import run_queue

    # A real read returns after 8 MiB. Here it moves a whole piece, and waits behind two pieces of each local rank.
    queued_gb = 2 * spec.ranks_per_node * spec.shard_gb * PIECE / spec.shard_bytes
    replace(workers, STORAGE_TIMEOUT=max(workers.STORAGE_TIMEOUT, queued_gb / spec.rates.node_disk))

    *timeouts, minimum_rate = TransferTimeouts.__init__.__defaults__
    TransferTimeouts.__init__.__defaults__ = (*timeouts, scale(minimum_rate))

    def charged(function, charge):
        return lambda *args: (charge(*args), function(*args))[1]

    replace(os, preadv=charged(os.preadv, lambda fd, buffers, offset: _use_file(fd, len(buffers[0]), "digest")))
    replace(os, pwrite=charged(os.pwrite, _write_file))
    replace(os, posix_fallocate=_allocate)
    replace(os, fsync=lambda fd: kernel.sleep(kernel.delay(0.002)))
    digest_chunks, overwrite = fallback.digest_chunks, device_shard._overwrite

    def charged_overwrite(address, nbytes, *, sparse):  # a sparse pass reads and writes one cache line in 64
        kernel.sleep(kernel.process.node.hardware.reserve_memory(nbytes / 32 if sparse else nbytes, "copy"))
        overwrite(address, nbytes, sparse=sparse)

    replace(device_shard, _overwrite=charged_overwrite)
    replace(fallback.PythonEngine, digest=staticmethod(charged(digest_chunks, lambda _, n: use_memory(n, "digest"))))
    replace(fallback, digest_chunks=charged(fallback.digest_chunks, lambda address, nbytes: use_memory(nbytes, "copy")))
    file = memory_file.MemoryFile
    replace(file, _populate=lambda self, address, offset, nbytes: _allocate(self.fd, offset, nbytes, locked=False))
    for name in ("_digest_mapped", "_find_mapped"):
        read = charged(vars(memory_file)[name], lambda *args: use_memory(sum(n for _, n in args[-1]), "digest"))
        replace(memory_file, **{name: read})
    # What else runs on this machine must not matter. Only `memory_limit` makes memory scarce.
    replace(run_queue, core_wait_ns=lambda: 0)  # the modeled host has idle cores
    replace(peak_sampling, start=lambda context, clients: None)
    replace(arena, _allocated_bytes=_shard_bytes)
    plenty = os.statvfs_result((4096, 4096, *[1 << 28] * 6, 0, 255))
    replace(os, statvfs=lambda path: os.stat(path) and plenty, fstatvfs=lambda fd: plenty)
    replace(preflight, read=lambda path: preflight.MemoryLimits(str(path), 1 << 40, 1 << 40, "tmpfs", 1 << 40, 1 << 40))
