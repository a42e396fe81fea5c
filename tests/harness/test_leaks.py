"""Test which threads and processes the leak check reports."""

from __future__ import annotations

import multiprocessing
import threading
import time

from tests.support.leaks import Holdings, leaked
from tests.support.threads import in_native_thread


def test_a_native_thread_that_has_ended_is_not_a_leak() -> None:
    """`logging` calls `current_thread()`, and Python keeps the object that this creates after the thread has ended."""
    before = Holdings.now()
    in_native_thread(threading.current_thread)
    assert leaked(before) == []


def test_a_thread_is_reported_until_it_ends() -> None:
    before, release = Holdings.now(), threading.Event()
    thread = threading.Thread(target=release.wait, args=(60,), name="forgotten")
    thread.start()
    try:
        assert leaked(before, grace=0) == [f"thread 'forgotten' ({thread.native_id})"]
    finally:
        release.set()
    assert leaked(before) == []


def test_a_worker_is_reported_until_it_is_terminated() -> None:
    before = Holdings.now()
    worker = multiprocessing.get_context("spawn").Process(target=time.sleep, args=(60,))
    worker.start()
    try:
        assert any(line.startswith(f"child process {worker.pid}:") for line in leaked(before, grace=0))
    finally:
        worker.kill()
    del worker
    assert leaked(before) == []
