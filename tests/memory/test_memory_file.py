"""Digests and allocation through a mapping, and what other processes and threads can do to the file meanwhile."""

import mmap
import os
import random
import signal
import subprocess
import sys
import threading
from pathlib import Path

import pytest
import xxhash

from baftd.errors import FormatError
from baftd.memory import freeing, memory_file
from baftd.memory.slot_file import SlotFile
from baftd.storage.base.hasher import ChunkHasher
from baftd.system.threads import ThreadBudget

BATCH = 64 << 10
DATA = random.Random(0).randbytes(16 * BATCH)
CHUNKS = [(offset, BATCH) for offset in range(0, len(DATA), BATCH)]
needs_native = pytest.mark.skipif(not memory_file.NATIVE, reason="baftd._digest was not built")


@pytest.fixture
def slot(shm_path, monkeypatch):
    monkeypatch.setattr(memory_file, "BATCH_BYTES", BATCH)
    with SlotFile.create(shm_path / "slot", len(DATA)) as file:
        file.pwrite(DATA, 0)
        yield file


def expected(chunks, data=DATA):
    return b"".join(xxhash.xxh3_128_digest(data[offset : offset + length]) for offset, length in chunks)


def mappings(slot):
    found = os.stat(slot.path)
    name = f" {os.major(found.st_dev):02x}:{os.minor(found.st_dev):02x} {found.st_ino} "
    return Path("/proc/self/maps").read_text().count(name)


@pytest.mark.parametrize("threads", [1, 3])
@pytest.mark.parametrize("native", [pytest.param(True, marks=needs_native), False])
def test_digests_are_those_of_the_chunks(slot, monkeypatch, native, threads):
    monkeypatch.setattr(memory_file, "NATIVE", native)
    if native:
        monkeypatch.delattr(os, "preadv")
    rng, paced = random.Random(1), []
    lengths = [0, 1, 17, 240, 241, 1024, 4097, BATCH, 5 * BATCH + 3] * 3
    chunks = [*((rng.randrange(len(DATA) - length), length) for length in lengths), (len(DATA) - 1, 1)]
    assert slot.digest_chunks(chunks, pace=paced.append, threads=ThreadBudget(threads)) == expected(chunks)
    assert sum(paced) == sum(lengths) + 1
    assert slot.digest_chunks([]) == b""
    assert mappings(slot) == 0


def test_a_canceled_digest_ends_after_its_batch(slot):
    paced = []
    assert slot.digest_chunks(CHUNKS, lambda: len(paced) == 2, paced.append) == expected(CHUNKS[:2])


def test_a_chunk_beyond_the_file_is_an_error(slot):
    slot.keep_mapped()
    with pytest.raises(FormatError, match="truncated"):
        slot.digest_chunks([(len(DATA) - 1, 2)])


def test_digesting_a_released_slot_allocates_nothing(slot):
    slot.keep_mapped()
    slot.release()
    assert slot.digest_chunks(CHUNKS) == expected(CHUNKS, bytes(len(DATA)))
    assert os.fstat(slot.fd).st_blocks * 512 <= mmap.PAGESIZE


@needs_native
@pytest.mark.parametrize("threads", [1, 2, 4])
def test_truncation_during_a_digest_is_an_error(slot, monkeypatch, threads):
    def truncate_first(*args, digest=memory_file._digest_mapped):
        os.ftruncate(slot.fd, BATCH // 2)
        return digest(*args)

    monkeypatch.setattr(memory_file, "_digest_mapped", truncate_first)
    with pytest.raises(FormatError, match="truncated"):
        slot.digest_chunks(CHUNKS, threads=ThreadBudget(threads))
    assert mappings(slot) == 0


@needs_native
def test_hashing_a_truncated_mapping_is_an_error(slot):
    with mmap.mmap(slot.fd, 0) as mapped, memoryview(mapped) as view:
        os.ftruncate(slot.fd, BATCH)
        with pytest.raises(OSError, match="Bad address"):
            ChunkHasher().update(view)


@needs_native
def test_the_guard_outlasts_a_reset_of_all_signals(slot):
    """Lightning does that at the end of `fit()`."""
    script = """
import mmap, signal, sys, pytest
from baftd.storage.base.hasher import ChunkHasher
ChunkHasher().update(bytearray(8))
signal.signal(signal.SIGBUS, signal.SIG_DFL)
with open(sys.argv[1], "r+b") as file:
    mapped = mmap.mmap(file.fileno(), 0)
    file.truncate(0)
    pytest.raises(OSError, ChunkHasher().update, mapped)
"""
    subprocess.run([sys.executable, "-c", script, slot.path], timeout=60, check=True)


def test_any_other_sigbus_still_ends_the_process(slot):
    script = (
        "import mmap, os, resource, sys; from baftd.memory.slot_file import SlotFile;"
        "resource.setrlimit(resource.RLIMIT_CORE, (0, 0));"
        "s = SlotFile.open_rw(sys.argv[1]); s.keep_mapped(); s.digest_chunks([(0, 9)]);"
        "m = mmap.mmap(s.fd, 0); os.ftruncate(s.fd, 0); m[0]"
    )
    assert (
        subprocess.run([sys.executable, "-c", script, slot.path], timeout=60, check=False).returncode == -signal.SIGBUS
    )


@needs_native
def test_a_kept_mapping_sees_new_data_and_is_unmapped_in_the_background(slot, monkeypatch):
    monkeypatch.setattr(freeing, "BACKGROUND_FREE_BYTES", BATCH)
    for data in (DATA, DATA[::-1]):
        slot.release()
        slot.pwrite(data, 0)
        slot.keep_mapped()
        assert slot.digest_chunks(CHUNKS) == expected(CHUNKS, data)
    closed = threading.Event()
    freeing.release(lambda: closed.wait(30), BATCH)
    slot.close()
    assert mappings(slot) == 1
    closed.set()
    freeing.wait_until_freed()
    assert mappings(slot) == 0


@needs_native
def test_closing_a_slot_leaves_the_mapping_to_a_running_digest(slot, monkeypatch):
    def close_first(*args, digest=memory_file._digest_mapped):
        slot.close()
        return digest(*args)

    monkeypatch.setattr(memory_file, "_digest_mapped", close_first)
    slot.keep_mapped()
    with pytest.raises(OSError, match="Bad file descriptor"):
        slot.digest_chunks(CHUNKS)
    assert mappings(slot) == 0


@pytest.mark.parametrize("threads", [1, 4])
def test_reserving_grows_a_file_and_keeps_its_data(slot, threads):
    size = 2 * slot.size + 1
    memory_file.MemoryFile(slot.path, slot.fd, size).reserve(ThreadBudget(threads))
    found = os.fstat(slot.fd)
    assert found.st_blocks * 512 >= found.st_size == size
    assert slot.pread(0, len(DATA)) == DATA
    assert mappings(slot) == 0
