"""Memory of unlinked files is freed in the background, and the preflight check waits for it."""

from __future__ import annotations

import os
import threading
from pathlib import Path

import pytest

from baftd.memory import freeing, preflight
from baftd.memory.arena import ArenaRoot
from baftd.memory.copy_files import ReplicaFiles

SIZE = 3 << 20


def test_who_removes_a_large_slot_does_not_stand_still_until_its_memory_is_free(
    shm_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(freeing, "BACKGROUND_FREE_BYTES", SIZE)
    go_on = threading.Event()
    busy = threading.Thread(target=go_on.wait, args=(20,))  # with the memory of a file that was removed before
    busy.start()
    monkeypatch.setattr(freeing, "_last", busy)
    arena = ArenaRoot(shm_path).job("gpt")
    arena.create()
    arena.create_slot(0, 0, SIZE).close()
    os.close(ReplicaFiles(arena).buffer(1, 0).begin(SIZE))
    with open(arena.replica_path(1, 0), "wb") as file:
        file.write(bytes(SIZE))
    arena.remove_slot(0, 0)
    ReplicaFiles(arena).buffer(1, 0).remove()
    assert not arena.slots()
    assert not arena.replicas()
    assert busy.is_alive()  # nobody has waited for it
    go_on.set()
    preflight.read(shm_path)
    assert not busy.is_alive()
    assert not freeing._last.is_alive()


def test_a_name_that_is_no_file_is_removed_too(shm_path: Path) -> None:
    (shm_path / "link").symlink_to("nowhere")
    freeing.unlink(str(shm_path / "link"))
    assert not os.path.lexists(shm_path / "link")
    with pytest.raises(FileNotFoundError):
        freeing.unlink(str(shm_path / "link"))
