"""Run short single-rank jobs against a real daemon and leave their slots behind."""

from __future__ import annotations

import contextlib
import secrets
from collections.abc import Collection, Iterator
from pathlib import Path

from baftd.wire.messages import Save, Saved
from scripts.harness.daemon import Daemon, RunDirs, look_for
from scripts.harness.zygote import Zygote
from tests.support.fakes.wire_rank import WireRank, tensors, train

MIB = 1 << 20


def start_daemon(dirs: RunDirs, zygote: Zygote, *, durable: bool = True, **settings: str) -> Daemon:
    """Start a daemon with three slots per rank and no periodic durable writes."""
    directory = str(dirs.durable) if durable else "off"
    return Daemon(dirs, zygote=zygote, slots="3", durable_dir=directory, durable_every="1 h", **settings).start()


@contextlib.contextmanager
def attempt(dirs: RunDirs, job: str, *, leave: bool = True, fresh: bool = False) -> Iterator[WireRank]:
    """Yield a rank that has resumed but has not declared its layout."""
    with contextlib.closing(WireRank(dirs, 0, 1, secrets.token_hex(16))) as rank:
        rank.job = job
        rank.hello()
        rank.resume(fresh=fresh)
        rank.restored()
        try:
            yield rank
        finally:
            if leave:
                rank.leave()


def run_job(
    dirs: RunDirs,
    job: str,
    *,
    steps: int = 2,
    nbytes: int = MIB,
    save: Collection[int] = (),
    finish: bool = False,
    fresh: bool = False,
) -> int:
    """Commit `steps` more steps, persist those in `save`, and return the step that the job resumed from."""
    with attempt(dirs, job, leave=not finish, fresh=fresh) as rank:
        assert rank.plan is not None
        assert rank.token is not None
        first = rank.plan.step
        rank.declare(tensors(0, elements=nbytes))
        for step in range(first + 1, first + steps + 1):
            train([rank], step, step)
            if step in save:
                rank.request(Save(token=rank.token, rank=0, step=step), Saved)
        if finish:
            rank.finish(first + steps)
        return first


def resumed_step(dirs: RunDirs, job: str) -> int:
    """Resume the job without training and return the step."""
    with attempt(dirs, job) as rank:
        assert rank.plan is not None
        return rank.plan.step


def slot_files(dirs: RunDirs, job: str) -> list[Path]:
    """Return the job's slot files."""
    return [path for path in look_for(dirs.shm, "*.slot-*") if path.parent.name == job]
