"""A daemon whose durable tier is an object store: a step becomes durable there, and a start restores from it."""

from __future__ import annotations

import re

import pytest

from baftd.errors import Degraded
from scripts.harness.daemon import Daemon, RunDirs, look_for, wait_until
from scripts.harness.numpy_trainer import TrainerProcess, state_digest
from scripts.harness.zygote import Zygote
from tests.support.object_server import ObjectServer


def forget_memory(dirs: RunDirs) -> None:
    """As after a reboot."""
    for path in sorted(look_for(dirs.shm, "*"), reverse=True):
        path.unlink() if path.is_file() else path.rmdir()


def test_memory_lost_the_step_comes_from_the_store(
    run_dirs: RunDirs, object_server: ObjectServer, node_zygote: Zygote
) -> None:
    url = object_server.fresh_url()
    run_dirs.more.update(durable_url=url, durable_endpoint=object_server.endpoint, durable_every="2 steps")
    with Daemon(run_dirs, zygote=node_zygote) as daemon:
        with TrainerProcess(run_dirs, zygote=node_zygote, steps=9, wait_at=6, pause=0.2) as trainer:
            trainer.wait_for("waiting")
            trainer.kill()
        daemon.terminate()
        forget_memory(run_dirs)
        daemon.start()
        with TrainerProcess(run_dirs, zygote=node_zygote, steps=9) as trainer:
            assert trainer.wait() == 0, trainer.events
            resumed = trainer.last("resumed")
            assert resumed is not None
            assert resumed["step"] >= 4
            assert resumed["digest"] == state_digest(resumed["step"])
        names = object_server.names(url)
        assert "fault/step-9.e2/MANIFEST" in names
        assert "fault/EPOCH-2" in names
        assert daemon.status().durable_dir == url


@pytest.mark.full
def test_a_store_that_hangs_stops_nothing(run_dirs: RunDirs, object_server: ObjectServer, node_zygote: Zygote) -> None:
    """Neither a step, nor `save`, nor a start, nor `finish`; and it is used again when it answers."""
    url = object_server.fresh_url()
    with object_server.proxy() as wire:
        run_dirs.more.update(
            durable_url=url, durable_endpoint=wire.endpoint, durable_every="1000 steps", durable_timeout="1 s"
        )
        with Daemon(run_dirs, zygote=node_zygote) as daemon:
            with TrainerProcess(run_dirs, zygote=node_zygote, steps=9, wait_at=2, save_at=4) as trainer:
                trainer.wait_for("waiting")
                wire.hangs = True
                trainer.proceed()
                assert trainer.wait(timeout=15) == Degraded.exit_code, trainer.events
                failed = trainer.last("failed")
                assert failed is not None
                assert "writing the shard of rank 0 of step-4.e1" in failed["text"]
                assert re.search("the store (is not responding|has not responded)", failed["text"])
            (job,) = daemon.status().jobs
            assert job.counters["durable_failed"] == 1
            with TrainerProcess(run_dirs, zygote=node_zygote, steps=6, wait_at="end") as trainer:
                trainer.wait_for("waiting")
                trainer.proceed()
                assert trainer.wait(timeout=15) == 0, trainer.events
                assert "tier=memory" in next(line for line in daemon.log.splitlines() if "event=finished" in line)
            wire.hangs = False
            with TrainerProcess(run_dirs, zygote=node_zygote, steps=7) as trainer:
                assert trainer.wait(timeout=15) == 0, trainer.events
                resumed = trainer.last("resumed")
                assert resumed is not None
                assert (resumed["step"], resumed["digest"]) == (6, state_digest(6))
        assert "fault/step-7.e3/MANIFEST" in object_server.names(url)


def test_a_daemon_killed_in_an_upload_leaves_nothing_to_restore_from(
    run_dirs: RunDirs, object_server: ObjectServer, node_zygote: Zygote
) -> None:
    url = object_server.fresh_url()
    with object_server.proxy() as wire:
        run_dirs.more.update(durable_url=url, durable_endpoint=wire.endpoint, durable_every="2 steps")
        with (
            Daemon(run_dirs, zygote=node_zygote) as daemon,
            TrainerProcess(run_dirs, zygote=node_zygote, steps=9, wait_at=4, elements=300_000) as trainer,
        ):
            trainer.wait_for("waiting")
            sent = wire.sent
            wire.rate = 2_000_000
            wait_until(lambda: wire.sent > sent + 1_000_000, "an upload under way")
            daemon.kill()
            assert not any("step-" in name for name in object_server.names(url))
            assert object_server.uploads(url) == 1
            wire.rate = None
            daemon.start()
            trainer.proceed()
            assert trainer.wait() == 0, trainer.events
            assert "fault/step-9.e1/MANIFEST" in object_server.names(url)
            with TrainerProcess(run_dirs, zygote=node_zygote, steps=9, elements=300_000) as again:
                assert again.wait() == 0, again.events
                assert again.last("resumed")["step"] == 9  # type: ignore[index]
            assert object_server.uploads(url) == 0
