"""A daemon that was told to end while its durable directory is slow."""

from __future__ import annotations

import signal
import threading
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from baftd.daemon.service import Service, ServiceHooks
from baftd.errors import TryAgain
from baftd.storage.io.file_ops import OsFiles
from scripts.harness.daemon import RunDirs, wait_until
from tests.support.cli import Cli
from tests.support.fakes.wire_rank import WireRank, start_of, train
from tests.support.own_daemon import own_daemon

STARTED, LATER = "1" * 32, "2" * 32


class SlowDisk(OsFiles):
    """Takes no byte before it may, once it is slow."""

    def __init__(self) -> None:
        super().__init__()
        self.slow, self.asked, self.may = threading.Event(), threading.Event(), threading.Event()

    def pwrite(self, fd: int, data: memoryview, offset: int) -> int:
        """As usual, but later."""
        if self.slow.is_set():
            self.asked.set()
            assert self.may.wait(60)
        return super().pwrite(fd, data, offset)


@contextmanager
def shutting_down(dirs: RunDirs, disk: SlowDisk) -> Iterator[tuple[Service, Future[None], list[WireRank]]]:
    """A daemon in a thread of the test that was told to end and still writes step 1; and the rank that trains."""
    settings = dirs.settings(durable_dir=str(dirs.durable), durable_every="1 steps")
    with (
        own_daemon(settings, ServiceHooks(storage_ops=disk), release=disk.may.set) as (service, ended),
        start_of(dirs, 1, STARTED) as ranks,
    ):
        disk.slow.set()
        train(ranks, 1, 1)
        assert disk.asked.wait(20)
        yield service, ended, ranks


def test_whoever_stops_it_hears_what_it_waits_for_and_can_end_that(run_dirs: RunDirs, cli: Cli) -> None:
    disk = SlowDisk()
    with shutting_down(run_dirs, disk) as (_, ended, _ranks):
        code, _, err = cli("stop", "--timeout", "500 ms")
        assert code == 75
        assert "step 1 of job gpt" in err
        assert "baftd stop --force" in err
        code, out, _ = cli("status")
        assert code == 0
        assert "exits when step 1 of job gpt is durable; `baftd stop --force` stops it" in out
        code, _, err = cli("start")
        assert (code, "is stopping, and exits when step 1 of job gpt is durable" in err) == (75, True), err
        assert not ended.done()
        cli("stop", "--force", "--timeout", "100 ms")  # its process is the test's, which does not end
        disk.may.set()  # the kernel has that write
        ended.result(20)
    assert not (run_dirs.durable / "gpt" / "step-1.e1" / "MANIFEST").exists()


def test_who_gives_up_waiting_hears_that_the_daemon_ends_all_the_same(run_dirs: RunDirs, cli: Cli) -> None:
    disk = SlowDisk()
    with shutting_down(run_dirs, disk) as (service, ended, _ranks):

        def interrupt() -> None:
            wait_until(service._stop.is_set, "the daemon was told")
            signal.raise_signal(signal.SIGINT)  # as Ctrl-C does

        with ThreadPoolExecutor(1) as pool:
            pool.submit(interrupt)
            code, _, err = cli("stop")
        assert (code, "is still stopping; `baftd stop --force`" in err) == (130, True), err
        disk.may.set()
        ended.result(20)
    assert (run_dirs.durable / "gpt" / "step-1.e1" / "MANIFEST").exists()


def test_a_new_rank_hears_that_the_daemon_ends(run_dirs: RunDirs, cli: Cli) -> None:
    """It would wait for an answer otherwise, without a word in its log."""
    disk = SlowDisk()
    with shutting_down(run_dirs, disk) as (_, ended, ranks):
        assert cli("stop", "--timeout", "500 ms")[0] == 75
        late = WireRank(run_dirs, 0, 1, LATER)
        try:
            with pytest.raises(TryAgain, match="node-a is shutting down"):
                late.hello()
        finally:
            late.close()
        disk.may.set()
        ended.result(20)
        assert ranks[0].committed == [1]
    assert (run_dirs.durable / "gpt" / "step-1.e1" / "MANIFEST").exists()
