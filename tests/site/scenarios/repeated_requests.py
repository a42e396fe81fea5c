"""Scenarios run again, while each request between daemons is repeated as if its first reply had been lost.

`tests/faults/test_lost_replies.py` does that with real daemons. These have the requests that its job may not cause.
"""

from functools import partial

from tests.site.registry import SCENARIOS
from tests.site.scenarios import delegates, equality, racks, restores, retention
from tests.site.system import replace

REPEATED = {
    delegates.one_node_asks_for_all: {"SpreadEnd", "SpreadSnapshot"},
    delegates.one_node_persists_a_step_that_nobody_has_loaded: {
        "DelegatedParentWrite", "ReportParent", "SlotNeedsRequest", "TwinQuery",
    },
    equality.samples_of_deduplicated_weights_differ: {"EvidenceRequest", "GatherRequest"},
    racks.rack_with_parity_is_lost: {"RebuildRequest"},
    restores.save_begins_before_the_loss_is_known: {"DelegatedFlush", "PersistAfterLoss"},
    retention.fullest_disk_decides_for_all: {"DelegatedShed"},
}  # fmt: skip
"""The requests that must occur in each."""


def run_with_repeats(original, site):
    from baftd.daemon.runtime.context import DaemonContext

    repeated = set()

    async def ask(context, node, message, *, timeout, real=DaemonContext.ask):
        await real(context, node, message, timeout=timeout)
        repeated.add(type(message).__name__)
        return await real(context, node, message, timeout=timeout)

    replace(DaemonContext, ask=ask)
    original(site)
    assert REPEATED[original] <= repeated, f"only these were repeated: {sorted(repeated)}"


for function in REPEATED:
    name = function.__name__
    SCENARIOS[f"{name}-repeated"] = SCENARIOS[name]._replace(run=partial(run_with_repeats, function))
