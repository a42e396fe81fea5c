"""What is written down of a job on this node: the journal beside its slots, and the manifest, which outlives them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from baftd.checkpoint.model.metadata import EpochFacts, Record, checkpoint_from, is_lasting
from baftd.checkpoint.node.machine import NodeJob
from baftd.checkpoint.node.slots import table_records
from baftd.daemon.runtime.context import Context
from baftd.errors import BaftError, FormatError
from baftd.memory.journal import Journal
from baftd.memory.manifest import NodeManifest
from baftd.telemetry.log import Logger

__all__ = ["JobRecords"]


class JobRecords:
    """Belongs to the event loop."""

    def __init__(
        self,
        context: Context,
        core: NodeJob,
        journal: Journal,
        manifest: NodeManifest | None,
        layouts: Mapping[int, Record],
        log: Logger,
    ) -> None:
        """`manifest` None: nothing lasting is known of the job yet; it is made with the first epoch. `layouts`: what
        ranks have declared, kept up to date by the owner."""
        self.manifest = manifest
        self._context = context
        self._core = core
        self._journal = journal
        self._layouts = layouts
        self._log = log
        self._broken = False

    def write(self, records: Iterable[Record]) -> None:
        """Each record where it belongs."""
        lasting = [record for record in records if is_lasting(record)]
        for record in lasting:
            self._write_lasting(record)
        # Lineage lies beside the slots too: a state directory that is lost must not make slots worthless.
        short = [record for record in records if not is_lasting(record) or record["k"] == "epoch"]
        if short:
            self.append(short)

    def append(self, records: list[Record]) -> None:
        """Write to the journal beside the slots. A tmpfs without room for it must not stop training: the slots' own
        headers say what a lost record would have, and the journal is written anew as soon as it can be."""
        try:
            if self._broken or self._journal.wants_rewrite:
                self._journal.rewrite(self.all())
            else:
                self._journal.append(*records)
        except (BaftError, OSError) as error:
            if not self._broken:
                self._context.counters.add("journal_repairs")
                self._log.error(
                    "journal_not_written", why=str(error), note="slots are judged by their headers meanwhile"
                )
            self._broken = True
        else:
            self._broken = False

    def all(self) -> list[Record]:
        """The whole journal in as few records as possible."""
        records: list[Record] = [{"k": "epoch", **epoch.to_record()} for epoch in self._core.history.epochs()]
        records += self._layouts.values()
        records.append(self._core.copied_record())
        records += self._core.loaded_records()
        for table in self._core.tables.values():
            records += table_records(table)
        return records

    def _write_lasting(self, record: Record) -> None:
        kind = record["k"]
        if kind == "highest":
            if self.manifest is not None:
                self.manifest.note_step(int(record["step"]))
            return
        manifest = self.open_manifest()
        if kind == "epoch":
            try:
                manifest.begin_epoch(EpochFacts.from_record(record))
            except FormatError as error:
                self._log.error("epoch_conflict", why=str(error))
        elif kind == "quarantine":
            checkpoint = checkpoint_from(record["checkpoint"])
            if checkpoint is not None:
                manifest.quarantine(checkpoint, str(record["reason"]))

    def open_manifest(self) -> NodeManifest:
        """The node's manifest of the job; made when first needed."""
        if self.manifest is None:
            directory = self._context.settings.state_dir / self._core.job
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            self.manifest, problem = NodeManifest.open(directory / "manifest", ops=self._context.journal_ops)
            if problem:
                self._context.counters.add("journal_repairs")
                self._log.warning("manifest_damaged", why=problem)
        return self.manifest

    def close(self) -> None:
        """Close both files; they stay."""
        self._journal.close()
        if self.manifest is not None:
            self.manifest.close()
