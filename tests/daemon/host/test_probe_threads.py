"""The daemon's periodic probes keep their threads, but never wait behind one that hangs."""

import threading

from baftd.system.deadline import RepeatedCall


def test_a_repeated_call_keeps_its_thread_until_that_hangs():
    hangs, unblocked = [False, False, True, False], threading.Event()
    started = threading.Semaphore(0)

    def probe():
        is_hung = hangs.pop(0)
        started.release()
        assert not is_hung or unblocked.wait(30)
        return threading.current_thread()

    call = RepeatedCall(probe, "probe")
    first = call.start().result(10)
    assert call.start().result(10) is first
    hung = call.start()
    assert all(started.acquire(timeout=10) for _ in range(3))
    second = call.start().result(10)
    assert second is not first
    unblocked.set()
    assert hung.result(10) is first
    call.close()
    for thread in (first, second):
        thread.join(10)
        assert not thread.is_alive()
