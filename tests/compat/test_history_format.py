"""Read the history records that 0.3.0 added. Do not regenerate the file.

It holds a job that reached step 9. Both durable shards of step 6 were quarantined, `baftd verify` lifted rank 0's, and
a daemon persisted that step in a provisional epoch.
"""

from pathlib import Path

from baftd.checkpoint.model.history import History
from baftd.memory.journal import read_journal

HISTORY = Path(__file__).parent / "golden" / "history-0.3.0" / "history"


def test_a_lifted_quarantine_and_a_provisional_epoch_read_back():
    journal = read_journal(HISTORY)
    history = History.replay(journal.all_records)
    assert not journal.problem
    assert [(bad.checkpoint.step, bad.rank) for bad in history.bad_sources] == [(6, 1)]
    assert (history.limits, history.highest_step) == ({2: None, 1: None}, 9)
