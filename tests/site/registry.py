"""The table of scenarios, and the decorator that adds to it."""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from tests.site import incident_costs, random_faults, random_incidents
from tests.site.spec import Spec


class Scenario(NamedTuple):
    spec: Callable
    run: Callable


MEASURED = {
    "random_incidents": Scenario(random_incidents.random_spec, random_incidents.run),
    **{
        f"cost_of_{name}": Scenario(partial(incident_costs.spec, name), partial(incident_costs.run, name))
        for name in (*incident_costs.FAULTS, *incident_costs.IMPAIRED)
    },
}
"""The scenarios that print figures for `scripts/bench/incidents.py`."""

SCENARIOS = {
    **MEASURED,
    "random": Scenario(random_faults.random_spec, random_faults.inject),
    "random_members": Scenario(random_faults.random_member_spec, random_faults.inject_with_spares),
}


EXPECTED_FAILURES = {}
"""For each scenario that shows a known defect, the text of its violation."""


def scenario(*, name="", nodes=(2,), fails_with="", **spec):
    """Register a scenario for each number of nodes, by default under the name of its function."""

    def register(function):
        for count in nodes:
            key = (name or function.__name__) + {max(nodes): "", 1: "_on_one_node"}.get(count, f"_on_{count}_nodes")
            assert key not in SCENARIOS, f"two scenarios are named {key}"
            fixed = Spec(nodes=count, **spec)
            SCENARIOS[key] = Scenario(lambda random, fixed=fixed: fixed, function)
            if fails_with:
                EXPECTED_FAILURES[key] = fails_with
        return function

    return register
