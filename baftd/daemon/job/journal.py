"""A job's persistent records on this node: the journal in shared memory, and the manifest, which outlives it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from baftd.checkpoint.model.metadata import EpochMetadata
from baftd.checkpoint.model.records import Record, checkpoint_from_record, is_manifest_record
from baftd.checkpoint.node.machine import NodeStateMachine
from baftd.checkpoint.node.slots import table_records
from baftd.daemon.runtime.context import DaemonContext
from baftd.errors import BaftError, FormatError
from baftd.memory.journal import Journal
from baftd.memory.manifest import NodeManifest
from baftd.telemetry.log import Logger

__all__ = ["JobJournal", "load_manifest"]


def load_manifest(context: DaemonContext, job: str) -> NodeManifest:
    """Open or create this node's manifest of a job, without waiting for the disk."""
    path = context.state.path / job / "manifest"
    opened = context.state.load_log(path)
    manifest = NodeManifest(str(path), opened.log, opened.records)
    if problems := [problem for problem in (opened.problem, *manifest.problems) if problem]:
        context.counters.add("journal_repairs")
        context.log.warning("manifest_damaged", job=job, why=" ".join(problems))
    return manifest


class JobJournal:
    """Writes the state machine's records to the journal and the manifest. Use only on the event loop."""

    def __init__(
        self,
        context: DaemonContext,
        machine: NodeStateMachine,
        journal: Journal,
        manifest: NodeManifest | None,
        layouts: Mapping[int, Record],
        log: Logger,
    ) -> None:
        """Wrap an open journal and manifest.

        `manifest` is None for a new job and is created with its first epoch. The caller keeps `layouts`, the ranks'
        registered layouts, up to date.
        """
        self.manifest = manifest
        self._context = context
        self._machine = machine
        self._journal = journal
        self._layouts = layouts
        self._log = log
        self._write_failed = False

    def write(self, records: Iterable[Record]) -> None:
        """Write each record to the manifest, the journal or both, according to its kind."""
        for_manifest = [record for record in records if is_manifest_record(record)]
        for record in for_manifest:
            self._write_to_manifest(record)
        # Epochs also go to the journal, so that the slots stay usable if the state directory is lost.
        for_journal = [record for record in records if not is_manifest_record(record) or record["k"] == "epoch"]
        if for_journal:
            self.append(for_journal)

    def append(self, records: list[Record]) -> None:
        """Append records to the journal. A full tmpfs is logged but does not stop training.

        The slot headers hold the same information as a lost record, and the journal is rewritten as soon as possible.
        """
        try:
            if self._write_failed or self._journal.needs_rewrite:
                self._journal.rewrite(self.compacted_records())
            else:
                self._journal.append(*records)
        except (BaftError, OSError) as error:
            if not self._write_failed:
                self._context.counters.add("journal_repairs")
                self._log.error(
                    "journal_not_written", why=str(error), note="slot headers are used until it can be written"
                )
            self._write_failed = True
        else:
            self._write_failed = False

    def compacted_records(self) -> list[Record]:
        """Return the fewest records that describe the current state."""
        records: list[Record] = [{"k": "epoch", **epoch.to_record()} for epoch in self._machine.history.epochs()]
        records += self._layouts.values()
        records.append(self._machine.replicated_record())
        records += self._machine.loaded_records()
        for table in self._machine.tables.values():
            records += table_records(table)
        return records

    def _write_to_manifest(self, record: Record) -> None:
        kind = record["k"]
        if kind == "highest":
            if self.manifest is not None:
                self.manifest.note_step(int(record["step"]))
            return
        manifest = self.open_manifest()
        if kind == "epoch":
            try:
                manifest.begin_epoch(EpochMetadata.from_record(record))
            except FormatError as error:
                self._log.error("epoch_conflict", why=str(error))
        elif kind == "quarantine":
            checkpoint = checkpoint_from_record(record["checkpoint"])
            if checkpoint is not None:
                manifest.quarantine(checkpoint, str(record["reason"]))

    def open_manifest(self) -> NodeManifest:
        """Return the node's manifest of the job, creating it on first use."""
        if self.manifest is None:
            self.manifest = load_manifest(self._context, self._machine.job)
        return self.manifest

    def close(self) -> None:
        """Close both files without deleting them."""
        self._journal.close()
        if self.manifest is not None:
            self.manifest.close()
