"""Inspect this process's threads while others start and end, and run code in a thread that Python did not start."""

from __future__ import annotations

import ctypes
import os
from collections.abc import Callable
from pathlib import Path


def read_thread_files(name: str) -> dict[int, str]:
    """Return the text of `/proc/self/task/<id>/<name>` by thread ID. Threads that end meanwhile are omitted."""
    found = {}
    for entry in os.listdir("/proc/self/task"):
        try:
            found[int(entry)] = Path(f"/proc/self/task/{entry}/{name}").read_text()
        except (FileNotFoundError, ProcessLookupError):
            continue
    return found


def thread_names() -> dict[int, str]:
    """Return the kernel's name of each running thread, by thread ID."""
    return {thread: name.strip() for thread, name in read_thread_files("comm").items()}


def in_native_thread(work: Callable[[], object]) -> None:
    """Run `work` in a thread that Python did not start, like those of autograd or MindSpore's kernel launcher."""
    libc = ctypes.CDLL(None, use_errno=True)
    failed: list[BaseException] = []

    def run(_: object) -> None:
        try:
            work()
        except BaseException as error:  # noqa: BLE001 - reported by the assertion below
            failed.append(error)

    thread, entry = ctypes.c_ulong(), ctypes.CFUNCTYPE(ctypes.c_void_p, ctypes.c_void_p)(run)
    assert libc.pthread_create(ctypes.byref(thread), None, entry, None) == 0
    assert libc.pthread_join(thread, None) == 0
    assert not failed, failed
