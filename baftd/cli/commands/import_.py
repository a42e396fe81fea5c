"""Import a MindSpore or torch.distributed.checkpoint (DCP) checkpoint as a step of a job.

    baftd import DIR --job J                     DIR/rank_<r>/*.ckpt or *.safetensors, or one file
    baftd import DIR --job J --strategy PATH     use these strategy files [DIR/strategy]
    baftd import OUTPUT_DIR --job J              a MindFormers output directory, in either format
    baftd import DIR --job J [--extra NAME=KEY]  a DCP directory, for baft_torch.attach()
    baftd import DIR --job J --for dcp           a DCP directory, for baftd's DCP storage reader
    baftd import DIR --job NEW                   the result of baftd export --format archive

DCP: the model and optimizer must be results of get_state_dict(), and the job loads them with
resume(reshard=True). Pickles are parsed with an allow-list, and nothing in them is executed.

MindSpore: if there are several steps, the newest complete one is imported, or the one of --name.
With strategy files, a job with a different layout can load the step with resume(reshard=True).
The files contain only parameters: random number generators are not restored, and the data resumes
after --step batches. All ranks must have saved the same step.

For any other format, load the checkpoint in the training script and call resume(initial_step=N).
"""

from __future__ import annotations

import argparse
import os
import secrets
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.cli.common.help import mark_advanced
from baftd.cli.common.interrupt import on_interrupt
from baftd.cli.common.options import (
    add_json,
    add_settings,
    ask_daemon,
    job_name,
    print_json,
    resolve_settings,
    step_number,
)
from baftd.cli.common.progress_display import ProgressLine
from baftd.cli.common.render import print_line, print_stderr
from baftd.cli.common.source import same_location
from baftd.errors import BaftError, TryAgain, Unreachable, UsageError
from baftd.system.input_files import within_memory
from baftd.text.display import format_age, format_bytes, pluralize

if TYPE_CHECKING:
    from baftd.checkpoint.model.history import History
    from baftd.convert.adapters import Adapter
    from baftd.convert.importer import ImportPlan
    from baftd.settings import Settings
    from baftd.storage.base.interface import DurableCheckpoint, Tier
    from baftd.wire.messages import StatusReply

_RUNNING = ("joining", "restoring", "training")
"""States of trainers that may still save steps."""
_ATTACH_OPTIONS = ("model_key", "optimizer_key", "optimizer_class", "extra")
"""Options that map a DCP state dict to the arguments of `baft_torch.attach()`."""


def _extra_entry(text: str) -> tuple[str, str]:
    name, equals, key = text.partition("=")
    if not name or (equals and not key):
        raise argparse.ArgumentTypeError(f"expected NAME or NAME=KEY, got {text!r}")
    return name, key or name


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `baftd import`."""
    parser.add_argument("dir", type=Path, metavar="DIR", help="checkpoint directory, or MindFormers output_dir")
    parser.add_argument("--job", type=job_name, required=True, help="a new job, or one that has not reached the step")
    parser.add_argument("--step", type=step_number, help="steps already trained [read from the checkpoint]")
    parser.add_argument(
        "--strategy", type=Path, metavar="PATH", help="directory of strategy files, or a merged strategy file"
    )
    parser.add_argument("--name", metavar="PATTERN", help="pattern of the files or iteration_* directory [the newest]")
    dcp = parser.add_argument_group("DCP directories")
    dcp.add_argument("--for", choices=["attach", "dcp"], help="how the job loads its state [attach]")
    dcp.add_argument("--model-key", metavar="KEY", help="dotted path of the model, or '' for the top level [detected]")
    dcp.add_argument("--optimizer-key", metavar="KEY", help="dotted path of the optimizer state [detected]")
    dcp.add_argument("--optimizer-class", metavar="NAME", help="class name of the optimizer [inferred]")
    dcp.add_argument(
        "--extra",
        type=_extra_entry,
        action="append",
        metavar="NAME=KEY",
        help="import the dict at KEY, such as a scheduler's state, for attach(extra={NAME: ...}); repeatable",
    )
    mark_advanced(parser, ["--name", "--model-key", "--optimizer-key", "--optimizer-class"])
    add_json(parser)
    add_settings(parser, ["run_dir", "state_dir", "shm_dir", "durable_dir", "durable_url", "durable_endpoint", "node"])


@contextmanager
def _private_files() -> Iterator[None]:
    """Create files as the daemon does. Unlike private modes, a umask leaves a directory's default ACL in effect."""
    previous = os.umask(0o077)
    try:
        yield
    finally:
        os.umask(previous)


@_private_files()
@on_interrupt("Nothing was imported.")
@within_memory("import this checkpoint")
def run(arguments: argparse.Namespace) -> int:
    """Validate the files, check the job's existing progress and write the step to the durable tier."""
    from baftd.convert.adapters import find_adapter
    from baftd.convert.archive import is_archive
    from baftd.convert.dcp.reader import is_dcp_directory
    from baftd.convert.importer import import_checkpoint
    from baftd.settings.durable_tier import select_durable_tier
    from baftd.storage.factory import open_tier

    settings = resolve_settings(arguments)
    status = _query_status(settings, arguments.job)
    if status is None:
        settings = select_durable_tier(settings, writes=True)
    root = _durable_location(settings, status)
    tier = open_tier(settings, root)
    assert tier is not None
    begin = time.monotonic()
    line = ProgressLine(silent=arguments.json)
    job_progress = _JobProgress.of(arguments.job, settings, status, tier)
    open_source = _open_dcp if is_dcp_directory(arguments.dir) else _open_mindspore
    if is_archive(arguments.dir):
        open_source = _open_archive
        if job_progress.highest is not None:
            raise UsageError(f"job {arguments.job} already exists.", hint="Import the archive under a new job name.")
    _report_incomplete(tier, arguments.job)

    def check_job_unchanged() -> None:
        if _JobProgress.of(arguments.job, settings, _query_status(settings, arguments.job), tier) != job_progress:
            raise TryAgain(
                f"nothing was imported, because job {arguments.job} has changed while the files were being read.",
                hint="Stop the job, or import under a new job name.",
            )

    with closing(line), open_source(arguments, lambda step: job_progress.check(arguments.job, step), line) as source:
        adapter = find_adapter(source.shards[0].aux_state)
        total = sum(entry.nbytes for shard in source.shards for entry in shard.entries)
        checkpoint = CheckpointId(job_progress.epoch + 1, source.step)
        imported = import_checkpoint(
            tier,
            arguments.job,
            checkpoint,
            source.shards,
            token=FencingToken(checkpoint.epoch, secrets.token_hex(16)),
            parent=job_progress.parent,
            updates=source.updates,
            inexact=source.inexact,
            progress=lambda done: line.show("writing", min(done, total), total, unit="bytes"),
            read_progress=lambda done, nbytes: line.show("reading", done, nbytes, unit="bytes"),
            before_write=check_job_unchanged,
        )
        with on_interrupt(f"The step was imported. `{_removal_command(imported)}` removes it."):
            line.close()
            _print_result(arguments, imported, adapter, total, source.notes, time.monotonic() - begin)
    return 0


def _report_incomplete(tier: Tier, job: str) -> None:
    """Name what a killed import may have left. Its writer may also be alive on another host, so it is not removed."""
    for found in tier.list(job):
        if found.state == "incomplete":
            print_stderr(
                f"{found.path} ({format_bytes(found.nbytes)}) is from an import or a write that has not finished. "
                f"Unless that is still running, remove it with `{_removal_command(found)}`."
            )


def _removal_command(found: DurableCheckpoint) -> str:
    return f"baftd rm --job {found.job} --step {found.checkpoint.step} --epoch {found.checkpoint.epoch}"


@contextmanager
def _open_archive(
    arguments: argparse.Namespace, check_step: Callable[[int], None], line: ProgressLine
) -> Iterator[ImportPlan]:
    from baftd.convert.archive import plan_import

    _refuse_options(arguments, ("step", "strategy", "name", "for", *_ATTACH_OPTIONS), "an archive")
    source = plan_import(arguments.dir, lambda done, files: line.show("checking", done, files))
    check_step(source.step)
    yield source


@contextmanager
def _open_mindspore(
    arguments: argparse.Namespace, check_step: Callable[[int], None], line: ProgressLine
) -> Iterator[ImportPlan]:
    from baftd.convert.mindspore.source import open_source
    from baftd.convert.unsupported import explain_unsupported

    _refuse_options(arguments, ("for", *_ATTACH_OPTIONS), f"{arguments.dir}, which has no .metadata or .distcp files")
    opening = open_source(
        arguments.dir,
        pattern="*" if arguments.name is None else arguments.name,
        step=arguments.step,
        strategy=arguments.strategy,
        check_step=check_step,
        progress=lambda done, files: line.show("checking", done, files),
    )
    with ExitStack() as stack:
        try:
            source = stack.enter_context(opening)
        except BaftError as error:
            explain_unsupported(arguments.dir, error)
            raise
        yield source


@contextmanager
def _open_dcp(
    arguments: argparse.Namespace, check_step: Callable[[int], None], line: ProgressLine
) -> Iterator[ImportPlan]:
    from baftd.convert.dcp.importer import ImportOptions, plan_import, plan_verbatim_import
    from baftd.convert.dcp.reader import DcpDirectory

    _refuse_options(arguments, ("strategy", "name"), "a DCP directory")
    line.show("checking", 0, 1)
    if getattr(arguments, "for") == "dcp":
        _refuse_options(arguments, _ATTACH_OPTIONS, "--for dcp, which imports the entire state dict")
        source = plan_verbatim_import(DcpDirectory(arguments.dir), arguments.step)
    else:
        options = ImportOptions(
            step=arguments.step,
            model_key=arguments.model_key,
            optimizer_key=arguments.optimizer_key,
            optimizer_class=arguments.optimizer_class,
            extra=dict(arguments.extra or ()),
        )
        source = plan_import(DcpDirectory(arguments.dir), options)
    check_step(source.step)
    yield source


def _refuse_options(arguments: argparse.Namespace, options: Iterable[str], what: str) -> None:
    for option in options:
        if getattr(arguments, option) is not None:
            raise UsageError(f"--{option.replace('_', '-')} does not apply to {what}.")


def _print_result(
    arguments: argparse.Namespace,
    imported: DurableCheckpoint,
    adapter: Adapter,
    nbytes: int,
    notes: list[str],
    seconds: float,
) -> None:
    step, epoch = imported.checkpoint.step, imported.checkpoint.epoch
    if arguments.json:
        fields = {"job": imported.job, "epoch": epoch, "step": step, "world": imported.world, "path": imported.path}
        fields["adapters"] = [adapter.module]
        print_json("import", {**fields, "bytes": nbytes, "notes": notes, "seconds": round(seconds, 3)})
        return
    ranks = pluralize(imported.world, "rank")
    print_line(
        f"job {imported.job}, step {step} (fencing epoch {epoch}): {ranks}, {format_bytes(nbytes)}, written in "
        f"{format_age(max(0.1, seconds))}"
    )
    print_line(f"  {imported.path}")
    for note in notes:
        print_line(f"note: {note}")
    print_line(f'{adapter.module} can resume this step, with job="{imported.job}".')
    print_line(adapter.usage)


# ---------------------------------------------------------------- existing state of the job


def _query_status(settings: Settings, job: str) -> StatusReply | None:
    """Return the local daemon's status for the job, or None if no daemon is running."""
    from baftd.wire.messages import StatusReply, StatusRequest

    try:
        return ask_daemon(settings, StatusRequest(job=job), StatusReply)
    except Unreachable:
        return None


def _durable_location(settings: Settings, status: StatusReply | None) -> str:
    """Return the durable tier in which the job will look for the imported step."""
    of_daemon = status.durable_dir if status is not None else ""
    if status is not None and not of_daemon:
        raise UsageError(
            f"the daemon on {status.node} has no durable tier, so it would not find the imported step.",
            hint="Start it with --durable-dir or --durable-url.",
        )
    of_command = settings.durable_place
    if of_daemon and of_command and not same_location(of_daemon, of_command):
        flag = "--durable-url" if settings.durable_url else "--durable-dir"
        raise UsageError(f"the durable tier is {of_command} here, but {of_daemon} in the daemon.", hint=f"Omit {flag}.")
    if not of_daemon and not of_command:
        raise UsageError("no durable tier is set.", hint="Pass its directory with --durable-dir.")
    is_directory = of_daemon.removeprefix("file://").startswith("/")
    if is_directory and (owner := settings.socket.stat().st_uid) not in (0, os.geteuid()):
        raise UsageError(
            f"the daemon runs as uid {owner}, and could not use the files that uid {os.geteuid()} writes.",
            hint="Run the import as the daemon's user.",
        )
    return of_daemon or of_command


@dataclass(frozen=True)
class _JobProgress:
    """The progress that a job has made before the import.

    Attributes:
        epoch: The newest epoch, or 0 for a new job.
        highest: The highest step reached, if any.
        parent: The parent of the imported step: the newest durable checkpoint that the job could resume from.
    """

    epoch: int
    highest: int | None
    parent: CheckpointId | None

    @classmethod
    def of(cls, job: str, settings: Settings, status: StatusReply | None, tier: Tier) -> _JobProgress:
        """Read the progress from the daemon, state directory and durable tier.

        Raise `TryAgain` if the job is running.
        """
        from baftd.checkpoint.model.metadata import EpochMetadata
        from baftd.memory.arena import ArenaRoot
        from baftd.settings.state_dir import node_state_dir

        running = status.jobs if status is not None else []
        live = [client for one in running for client in one.clients if client.state in _RUNNING]
        if live:
            raise TryAgain(f"job {job} is running: rank {live[0].rank} is pid {live[0].pid}.", hint="Stop it first.")
        if status is None and job in ArenaRoot(settings.shm_dir).jobs():
            raise UsageError(
                f"job {job} has snapshots in this node's memory, but no daemon is running to report their steps.",
                hint="Run `baftd start`, then import again.",
            )
        history, steps = _read_history(node_state_dir(settings) / job)
        durable = [one for one in tier.list(job) if one.state == "complete"]
        fence = tier.newest_token(job)
        history.merge(EpochMetadata(one.token, one.world, one.parent) for one in durable if one.token is not None)
        epochs = [history.epoch, *(one.checkpoint.epoch for one in tier.list(job)), *(one.epoch for one in running)]
        steps += [one.checkpoint.step for one in durable] + [one.highest_step for one in running if one.epoch]
        before = [one.checkpoint for one in durable if not history.is_abandoned(one.checkpoint)]
        return cls(
            epoch=max([*epochs, fence.epoch if fence is not None else 0]),
            highest=max(steps, default=None),
            parent=max(before, key=history.order, default=None),
        )

    def check(self, job: str, step: int) -> None:
        """Raise `UsageError` unless `step` is later than every step that the job has reached."""
        if step < 1:
            raise UsageError(
                "cannot import step 0: every new job starts there.", hint="Say which step it is: --step N."
            )
        if self.highest is not None and self.highest >= step:
            raise UsageError(
                f"job {job} has already reached step {self.highest}: importing step {step} would replace it or be "
                "ignored.",
                hint="Import it under a new job name, and start that job.",
            )


def _read_history(directory: Path) -> tuple[History, list[int]]:
    """Return the job's history from its state directory, and the highest steps recorded there."""
    from baftd.checkpoint.model.history import History
    from baftd.memory.journal import read_journal

    try:
        records = read_journal(directory / "history").all_records
        hints = read_journal(directory / "manifest").all_records
    except OSError as error:
        hint = "Run the command as the user who runs the daemon."
        raise BaftError(f"{directory} cannot be read: {error.strerror}.", hint=hint) from error
    history = History.replay(records)
    steps = [int(record["step"]) for record in hints if record.get("k") == "step"]
    return history, [*steps, history.highest_step] if history.epoch else steps
