"""Take a checkpoint of MindSpore in as a step of a job: the job's next resume() starts from it.

    baftd import DIR --job J                       DIR/rank_<r>/*.ckpt or .safetensors; or the file of one rank
    baftd import DIR --job J --strategy STRATEGY   how it is cut: strategy files, or a merged one [DIR/strategy]

With the strategy a job of another layout can start from it, too: resume(reshard=True). Only parameters come with the
files: random numbers begin anew, and the data resumes after --step batches. All ranks must have saved the same step.
"""

from __future__ import annotations

import argparse
import secrets
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from baftd.checkpoint.model.ids import CheckpointId, Token
from baftd.cli.common.options import (
    ProgressLine,
    add_json,
    add_settings,
    ask,
    connect,
    job_name,
    print_json,
    settings_of,
    step_number,
)
from baftd.cli.common.render import age, say
from baftd.display import format_bytes
from baftd.errors import BaftError, TryAgain, Unreachable, UsageError

if TYPE_CHECKING:
    from baftd.checkpoint.model.history import History
    from baftd.settings import Settings
    from baftd.storage.base.interface import DurableCheckpoint, Tier
    from baftd.wire.messages import StatusReply

_RUNNING = ("joining", "restoring", "training")
"""States of processes that may save steps."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Arguments of `baftd import`."""
    parser.add_argument("dir", type=Path, metavar="DIR", help="of the checkpoint: rank_<r>/ for each rank")
    parser.add_argument("--job", type=job_name, required=True, help="a new job, or one that has not been as far")
    parser.add_argument("--step", type=step_number, help="batches already trained [step_num, file name or global_step]")
    parser.add_argument("--strategy", type=Path, metavar="PATH", help="strategy files: a directory, or a merged one")
    parser.add_argument("--name", metavar="PATTERN", default="*", help="of the files, where ranks have several")
    add_json(parser)
    add_settings(parser, ["run_dir", "state_dir", "shm_dir", "durable_dir", "durable_url", "durable_endpoint", "node"])


def run(arguments: argparse.Namespace) -> int:
    """Read and check the files, look how far the job has been, write the step."""
    from baftd.convert.importer import import_checkpoint
    from baftd.convert.mindspore.importer import find_checkpoints, opened_checkpoints, shards_of
    from baftd.convert.mindspore.progress import read_progress
    from baftd.convert.mindspore.strategy_files import find_strategy
    from baftd.storage.factory import open_tier

    settings = settings_of(arguments)
    status = _status(settings, arguments.job)
    root = _durable_place(settings, status)
    tier = open_tier(settings, root)
    assert tier is not None
    begin = time.monotonic()
    line = ProgressLine(silent=arguments.json)
    with opened_checkpoints(find_checkpoints(arguments.dir, arguments.name)) as files:
        trained = read_progress(files, arguments.step)
        step = trained.step
        known = _Known.of(arguments.job, settings, status, tier)
        known.check(arguments.job, step)
        strategy = arguments.strategy or arguments.dir / "strategy"
        cuts = None
        if arguments.strategy is not None or strategy.is_dir():
            parts = {rank: {one.name: one.shape for one in file.file.parameters} for rank, file in enumerate(files)}
            cuts = find_strategy(strategy, "--strategy").cuts(world=len(files), part_shapes=parts)
        shards, left_out = shards_of(files, cuts, trained.epoch_and_batch)
        total = sum(entry.nbytes for shard in shards for entry in shard.entries)
        try:
            for number, file in enumerate(files):
                line.show("checking", number, len(files))
                file.check()
            checkpoint = CheckpointId(known.epoch + 1, step)
            found = import_checkpoint(
                tier,
                tempfile.gettempdir() if "://" in root else root,
                arguments.job,
                checkpoint,
                shards,
                token=Token(checkpoint.epoch, secrets.token_hex(16)),
                parent=known.parent,
                updates=trained.updates,
                progress=lambda done: line.show("writing", min(done, total), total),
            )
        finally:
            line.close()
        notes = _notes(trained.note, left_out, cuts is not None, all(file.file.crc is not None for file in files))
    _say(arguments, found, total, notes, time.monotonic() - begin)
    return 0


def _notes(position: str, left_out: list[str], cut: bool, sealed: bool) -> list[str]:
    notes = [f"Random numbers begin anew: such files have none. {position}"]
    if left_out:
        notes.append(f"Left out, since they are no parameters that a job needs: {', '.join(left_out[:8])}.")
    if not cut:
        notes.append("Without strategy files each parameter belongs to its rank alone (--strategy).")
        if not sealed:
            notes.append("Nothing tells whether the files are whole: they have no CRC, and there is no strategy.")
    return notes


def _say(
    arguments: argparse.Namespace, found: DurableCheckpoint, nbytes: int, notes: list[str], seconds: float
) -> None:
    step, epoch = found.checkpoint.step, found.checkpoint.epoch
    if arguments.json:
        facts = {"job": found.job, "epoch": epoch, "step": step, "world": found.world, "path": found.path}
        print_json("import", {**facts, "bytes": nbytes, "notes": notes, "seconds": round(seconds, 3)})
        return
    ranks = f"{found.world} rank{'s' * (found.world != 1)}"
    say(
        f"job {found.job}, step {step} (epoch {epoch}): {ranks}, {format_bytes(nbytes)}, written in {age(max(0.1, seconds))}"
    )
    say(f"  {found.path}")
    for note in notes:
        say(f"note: {note}")
    say("The next resume() of the job starts from it; with another number of ranks, resume(reshard=True).")


# ---------------------------------------------------------------- what is known of the job


def _status(settings: Settings, job: str) -> StatusReply | None:
    """What the daemon of this node says of the job; None where none runs."""
    from baftd.wire.messages import StatusReply, StatusRequest

    try:
        with connect(settings) as connection:
            return ask(connection, StatusRequest(job=job), StatusReply)
    except Unreachable:
        return None


def _durable_place(settings: Settings, status: StatusReply | None) -> str:
    """Where the job will look for it."""
    theirs = status.durable_dir if status is not None else ""
    if status is not None and not theirs:
        raise UsageError(
            f"the daemon of {status.node} has no durable tier: it would not find the step.",
            hint="Start it with --durable-dir or --durable-url.",
        )
    ours = settings.durable_place
    if (
        theirs
        and ours
        and theirs != ours
        and ("://" in theirs + ours or Path(ours).resolve() != Path(theirs).resolve())
    ):
        flag = "--durable-url" if settings.durable_url else "--durable-dir"
        raise UsageError(f"the durable tier is {ours} here, and {theirs} for the daemon.", hint=f"Leave {flag} out.")
    if not theirs and not ours:
        raise UsageError("no durable tier is set.", hint="Name its directory with --durable-dir.")
    return theirs or ours


@dataclass(frozen=True)
class _Known:
    """How far a job has been: its newest epoch (0: it is new), its highest step, and the checkpoint to count as the one
    before: the newest durable one that it could go back to."""

    epoch: int
    highest: int | None
    parent: CheckpointId | None

    @classmethod
    def of(cls, job: str, settings: Settings, status: StatusReply | None, tier: Tier) -> _Known:
        """From the daemon, its state directory, and the durable tier. Raises `TryAgain` for a job that runs."""
        from baftd.memory.arena import ArenaRoot

        running = status.jobs if status is not None else []
        live = [client for one in running for client in one.clients if client.state in _RUNNING]
        if live:
            raise TryAgain(f"job {job} is running: rank {live[0].rank} is pid {live[0].pid}.", hint="Stop it first.")
        if status is None and job in ArenaRoot(settings.shm_dir).jobs():
            raise UsageError(
                f"job {job} has snapshots in the memory of this node, and no daemon runs that knows them.",
                hint="Start it with `baftd start`, then import.",
            )
        history, steps = _history(settings.state_dir / job)
        durable = [one for one in tier.list(job) if one.state == "complete"]
        fence = tier.newest_token(job)
        _learn(history, durable)
        epochs = [history.epoch, *(one.checkpoint.epoch for one in tier.list(job)), *(one.epoch for one in running)]
        steps += [one.checkpoint.step for one in durable] + [one.highest_step for one in running if one.epoch]
        before = [one.checkpoint for one in durable if not history.is_abandoned(one.checkpoint)]
        return cls(
            epoch=max([*epochs, fence.epoch if fence is not None else 0]),
            highest=max(steps, default=None),
            parent=max(before, key=history.order, default=None),
        )

    def check(self, job: str, step: int) -> None:
        """Raise UsageError where a step would stand behind what the job has reached already."""
        if step < 1:
            raise UsageError("step 0 is where a new job begins by itself.", hint="Say which step it is: --step N.")
        if self.highest is not None and self.highest >= step:
            raise UsageError(
                f"job {job} has been at step {self.highest}: step {step} would take its place, or never be looked at.",
                hint="Import it as a job of another name, and start that.",
            )


def _history(directory: Path) -> tuple[History, list[int]]:
    """What the state directory remembers of a job, and the highest steps that stand there."""
    from baftd.checkpoint.model.history import History
    from baftd.memory.journal import read_journal

    try:
        records = read_journal(directory / "history").all_records
        hints = read_journal(directory / "manifest").all_records
    except OSError as error:
        hint = "Run it as the user of the daemon."
        raise BaftError(f"{directory} cannot be read: {error.strerror}.", hint=hint) from error
    history = History.replay(records)
    steps = [int(record["step"]) for record in hints if record.get("k") == "step"]
    return history, [*steps, history.highest_step] if history.epoch else steps


def _learn(history: History, durable: list[DurableCheckpoint]) -> None:
    """Epochs that only the durable tier remembers."""
    from baftd.checkpoint.model.metadata import EpochFacts

    history.merge(EpochFacts(one.token, one.world, one.parent) for one in durable if one.token is not None)
