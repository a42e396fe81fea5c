"""What a test process holds: file descriptors, threads, children, names in /dev/shm; and what a test left of them."""

from __future__ import annotations

import gc
import multiprocessing
import os
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from multiprocessing.resource_tracker import _resource_tracker
from pathlib import Path

from tests.support.threads import read_thread_files, thread_names

_KEPT_FDS = ("/dev/urandom", "/dev/random", "/dev/null", "/proc/")
"""Targets that libraries open once a process and keep."""

_KEPT_CHILDREN = ("multiprocessing.resource_tracker", "multiprocessing.forkserver")
"""Helpers of the standard library that live as long as the process."""


@dataclass(frozen=True)
class Holdings:
    """A moment's holdings, each as a set of texts that name the thing for people."""

    fds: frozenset[str]
    threads: frozenset[str]
    children: frozenset[str]
    names: frozenset[str]

    @classmethod
    def now(cls) -> Holdings:
        """Of this process."""
        return cls(_fds(), _threads(), _children(), _names())

    def added_since(self, before: Holdings) -> list[str]:
        """One line for each thing that was not there before."""
        lines = []
        for kind, mine, theirs in (
            ("file descriptor", self.fds, before.fds),
            ("thread", self.threads, before.threads),
            ("child process", self.children, before.children),
            ("name in /dev/shm", self.names, before.names),
        ):
            lines += [f"{kind} {text}" for text in sorted(mine - theirs)]
        return lines


def leaked(before: Holdings, *, grace: float = 5.0, clock: Callable[[], float] = time.monotonic) -> list[str]:
    """What is held now and was not `before`, after waiting up to `grace` seconds for it to go."""
    added = Holdings.now().added_since(before)
    if not added:
        return []
    gc.collect()  # objects in cycles close their descriptors only now
    deadline = clock() + grace
    while (added := Holdings.now().added_since(before)) and clock() < deadline:
        time.sleep(0.02)
        multiprocessing.active_children()  # A DataLoader terminates a worker that exits slowly, but does not reap it.
    return added


def _fds() -> frozenset[str]:
    found = set()
    for name in os.listdir("/proc/self/fd"):
        try:
            target = os.readlink(f"/proc/self/fd/{name}")
        except OSError:  # the one that listed the directory
            continue
        if not target.startswith(_KEPT_FDS) and int(name) != _resource_tracker._fd:
            found.add(f"{name} -> {target}")
    return frozenset(found)


def _threads() -> frozenset[str]:
    """List the running threads that Python knows or that have one of our names. Library pools (OpenMP) are omitted.

    The kernel decides what is running: Python keeps a dummy object for a native thread that has logged and ended.
    """
    running = thread_names()
    names = {thread: name for thread, name in running.items() if name.startswith("baft")}
    names.update((thread.native_id, thread.name) for thread in threading.enumerate() if thread.native_id in running)
    return frozenset(f"{name!r} ({thread})" for thread, name in names.items())


def _children() -> frozenset[str]:
    found = set()
    # A kernel without CONFIG_PROC_CHILDREN has no such files, so every process is a candidate.
    lists = read_thread_files("children")
    for entry in " ".join(lists.values()).split() if lists else filter(str.isdigit, os.listdir("/proc")):
        try:
            state, parent = Path(f"/proc/{entry}/stat").read_text().rpartition(")")[2].split()[:2]
            command = Path(f"/proc/{entry}/cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace").strip()
        except OSError:
            continue
        if int(parent) == os.getpid() and not any(kept in command for kept in _KEPT_CHILDREN):
            found.add(f"{entry}: {'not waited for' if state == 'Z' else command}")
    return frozenset(found)


def _names() -> frozenset[str]:
    """List this process's names in /dev/shm and, in CI, the default directory of a daemon that escaped its test.

    Other names may belong to tests that run in parallel.
    """
    mine = f"baftd-test-{os.getpid()}-"
    default = f"baftd-{os.getuid()}" if os.environ.get("CI") else None
    return frozenset(name for name in os.listdir("/dev/shm") if name.startswith(mine) or name == default)
