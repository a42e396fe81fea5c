"""The training time that one incident costs an unattended job, beyond the start-up of one restart."""

import json
import signal
from dataclasses import replace

from tests.site import half_alive
from tests.site.kernel import kernel
from tests.site.spec import REFERENCE, TYPICAL, UNATTENDED, Spec

SPEC = Spec(
    **REFERENCE | TYPICAL, nodes=3, nnodes=(3, 3), start_seconds=75, compile_seconds=108, floats=True,
    health_check=False, polls_slowly=False, settings=UNATTENDED,
)  # fmt: skip
SPARES = 2
LINK_LEAD = 0.05
"""Seconds between two nodes' errors. Their order would be chance if this were below the error of the shared clock."""
FAULTS = {
    "crash": lambda site: site.send(signal.SIGKILL, site.ranks[9]),
    "lost": lambda site: site.lose(site.members[1]),
    "broken": lambda site: site.inject("ecc", site.members[1], local_rank=1),
    "hang": lambda site: site.inject("hang", rank=9, once=True),
    "nan": lambda site: site.inject("nan", once=True),
    "abort": lambda site: site.inject("ecc_abort", site.members[1], local_rank=1),
    "link": lambda site: site.inject("broken_link", site.members[1], local_rank=1, seconds=LINK_LEAD),
    "late_link": lambda site: site.inject("broken_link", site.members[1], local_rank=1, seconds=-LINK_LEAD),
    "device_hang": lambda site: site.inject("device_hang", rank=9, once=True),
    "overflow": lambda site: site.inject("overflow", once=True),
}
IMPAIRED = {
    "blocked_member": "crash",
    "blocked_spare": "lost",
    "partition": "crash",
    "slow_link": "lost",
    "stalling_daemon": "crash",
    "failing_storage": "lost",
    "redis_clock_back": "lost",
    "hanging_redis": "crash",
}
"""Kinds of `half_alive`, each with the fault that follows it. They last, except that Redis returns."""
IMPAIRED_STEPS, REDIS_RETURNS_AFTER = 10, 5
"""The steps between the two, and the seconds after the fault."""
TRAITS = {"device_hang": {"enqueues": True, "recorder": "started"}, "overflow": {"loss_scale": 65536.0}}


def spec(name, random):
    return replace(SPEC, **TRAITS.get(name, {}))


def _impair(site, kind):
    """Impair other members than the one that the faults strike, or the spare that is the first choice."""
    spares = [node for node in site.nodes if node not in site.members]
    kind.begin(site.impair, *site.members[::-2][: kind.members], *spares[: kind.spares])


def run(name, site):
    """Measure from the fault until a later attempt is three sound steps further, less the time of those steps."""
    site.wait_for_resume()
    for _ in range(SPARES):
        site.boot()
    site.wait_for_commit("peer")
    site.sleep(200)
    last = site.step + 1
    if name in IMPAIRED:
        _impair(site, half_alive.KINDS[name])
        last += IMPAIRED_STEPS
    site.wait_until(lambda: site.step == last, "the end of a step")
    assert site.attempt == 1, "the job restarted without a fault"
    # The cost depends on this moment. A random draw would move it whenever the source changes.
    site.sleep(interrupted := (0.7 + 0.22 * kernel.seed) % (SPEC.step_seconds - 0.1))
    began, target, oracle = kernel.now, last + 3, site.oracle
    FAULTS[IMPAIRED.get(name, name)](site)
    if name == "hanging_redis":
        site.sleep(REDIS_RETURNS_AFTER)
        site.impair.end()
    site.wait_until(
        lambda: site.step >= target and oracle.lineage[target] > 1 and oracle.is_sound(target), "a recovery", 2000
    )
    lost = kernel.now - began - (target - last) * SPEC.step_seconds
    figures = {f"{name}_extra_s": lost - site.groups[-2].start_seconds, f"{name}_interrupted_s": interrupted}
    print("figures", json.dumps({key: round(value, 1) for key, value in figures.items()}))
    site.impair.end()
