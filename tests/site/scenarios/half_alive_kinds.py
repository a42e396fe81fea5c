"""Each kind of `half_alive` on its own, followed by a crash or by the loss of a healthy node."""

import signal
from functools import partial

from tests.site.half_alive import KINDS, Bounds
from tests.site.kernel import kernel
from tests.site.registry import scenario
from tests.site.spec import UNATTENDED


def restart_despite(name, failure, site):
    kind = KINDS[name]
    site.wait_for_resume()
    spares = [site.boot() for _ in range(3)]
    site.wait_for_commit("peer")
    *impaired, healthy = kernel.random.sample(site.members, kind.members + 1)
    impaired += spares[: kind.spares]
    bounds = Bounds(site, kind)
    kind.begin(site.impair, *impaired)
    site.sleep(40)
    bounds.on_failure()
    if failure == "loss":
        site.lose(healthy)
    else:
        site.send(signal.SIGKILL, site.ranks[0])
    if name == "hanging_redis":
        site.sleep(10)
        site.impair.end()
    site.wait_until(bounds.is_over, "training")
    excluded = {*site.roster.evicted, *site.roster.set_aside} - {node.name for node in (*impaired, healthy)}
    assert not excluded, f"the healthy nodes {excluded} were replaced"
    site.impair.end()


for name in KINDS:
    for failure in ("crash", "loss"):
        for nodes in (3, 6):
            scenario(
                name=f"{failure}_with_{name}_of_{nodes}",
                nodes=[nodes],
                nnodes=(nodes, nodes),
                shard_gb=1,
                settings=UNATTENDED | {"durable_every": "20s"},
            )(partial(restart_despite, name, failure))
