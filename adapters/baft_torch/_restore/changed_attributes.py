"""Select the changed attributes that survive resharding.

The attributes of one object may depend on each other, as a queue and its length do, so an object gets none of them if
the saved ranks disagree on one. The exceptions are values such as timers and the last loss.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping
from typing import Any

from baft_client.restore.checkpoint_reader import split_aux_state
from baft_torch._layout.layout import base_name
from baft_torch._state.changed_attributes import saved_objects

__all__ = ["select_attributes"]

_LAYOUT = re.compile(r"(?<![a-z])(ranks?|world|replicas?|shards?|partitions?|[cdept]p_(size|degree))(?![a-z])")
"""Names of values that an object may look up when it first runs, and that another layout changes."""


def select_attributes(
    aux_states: Mapping[int, Mapping[str, Any]],
    names: Collection[str],
    stages: Collection[int],
    is_separable: Callable[[str, str], bool],
) -> tuple[dict[str, Any], dict[str, str]]:
    """Return the saved attributes for the objects that have these `names` now, and a reason for each omission."""
    by_name: dict[str, dict[int, Any]] = defaultdict(dict)
    for rank, aux_state in aux_states.items():
        for name, patches in saved_objects(aux_state).items():
            by_name[base_name(f"{name}.", aux_state.get("stages", ()))][rank] = patches
    carried, reasons = {}, {}
    for name in names:
        if not (saved := by_name.get(base_name(f"{name}.", stages))):
            continue
        equal, differing = split_aux_state(saved)
        if any(map(_LAYOUT.search, equal)):
            reasons[name] = "one of the object's attributes may describe the old layout"
        elif all(is_separable(name, key) for key in differing):
            carried[name] = equal
            reasons |= {f"{name}.{key}": "the value differs between the ranks that saved it" for key in differing}
        else:
            reasons[name] = "the object's attributes differ between the ranks that saved them"
    return carried, reasons
