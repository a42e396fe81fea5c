"""What the scenarios about incidents share: their variants, and checks of the diagnosis and of the roster."""

from tests.site.registry import scenario
from tests.site.scenarios.membership import printed, start
from tests.site.spec import UNATTENDED

SITES = {"roster": {"nnodes": (2, 2)}, "plain": {}, "single": {"nodes": [1], "ranks_per_node": 2}}
"""Two nodes and spares with `--nnodes`, two nodes without it, and one node."""
TRAITS = {
    "attended": {"settings": {}},
    "stacks": {"counts_collectives": False},
    "wide": {"ranks_per_node": 2},
    "three": {"nodes": [3], "nnodes": (3, 3)},
    "sockets": {"library": "nccl_sockets"},
    "gloo": {"library": "gloo"},
    "unknown": {"library": "unknown"},
    "hccl": {"library": "hccl"},
}
EVERYWHERE = (*SITES, *(f"{name} attended" for name in SITES))


def variants(*names, **spec):
    """Register a scenario for each name, which is a site and any traits."""

    def register(function):
        for name in names:
            fields = {"ranks_per_node": 1, "shard_gb": 1, "start_seconds": 2, "settings": UNATTENDED, **spec}
            for word in name.split():
                fields |= (SITES | TRAITS)[word]
            scenario(name=f"{function.__name__}-{name.replace(' ', '-')}", **fields)(function)
        return function

    return register


def is_unattended(site):
    return site.nodes[0].settings.unattended


def train(site, spares=1):
    """Make a few steps, and return the last member."""
    start(site, spares if site.spec.nnodes else 0)
    site.wait_until(lambda: site.committed["memory"] >= 4, "four steps")
    return site.members[-1]


def recover(site, attempt=None, *, within):
    """Wait until a new attempt has made three steps. It must be `attempt`, if that is given."""
    first = attempt or site.attempt + 1

    def has_recovered():
        assert all(node.supervisor.alive for node in site.nodes), "baftd run has exited"
        return site.attempt >= first and site.oracle.lineage.count(site.attempt) >= 3

    site.wait_until(has_recovered, "a recovery", within)
    assert attempt in (None, site.attempt), f"the job recovered in attempt {site.attempt}"


def diagnoses(node):
    """Return the kind and the suspects of the incidents that have ended attempts."""
    return [(one.kind, *one.suspects) for one in node.incidents if not one.is_ongoing]


def expect(site, *incidents, evicted=()):
    """Check the diagnoses on the nodes that had a part in all attempts, and which nodes are out."""
    steady = [n for n in site.nodes if all(n in [one.node for one in group.launchers] for group in site.groups[:-1])]
    assert steady
    for node in steady:
        assert diagnoses(node) == [*incidents], (node.name, diagnoses(node))
    expect_out(site, *evicted)


def expect_out(site, *names):
    out = sorted({*site.roster.evicted, *site.roster.set_aside}) if site.spec.nnodes else []
    assert out == [*names], f"{out} are evicted or set aside"


def expect_suspects(site, *names):
    """Check that these nodes, and no others, have been suspects at any time."""
    suspects = sorted({name for node in site.nodes for one in node.incidents for name in one.suspects})
    assert suspects == [*names], f"{suspects} have been suspects"


def expect_stop(site, text, *, within):
    """Wait until every `baftd run` has failed and printed `text`. Then do what the user would."""
    site.wait_until(lambda: not any(node.supervisor.alive for node in site.nodes), "the end of the run", within)
    for node in site.nodes:
        assert node.supervisor.status, f"{node.name} has succeeded"
        assert printed(site, node, text), f"{node.name} has not printed {text!r}"
    site.repair()
    for node in site.nodes:
        node.start_job()
