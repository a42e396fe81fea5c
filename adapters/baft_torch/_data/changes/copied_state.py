"""Hash the settings of a dataset as its persistent workers copy it.

Those workers miss whatever the script changes for later epochs, but the new ones of a resume see it.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import islice
from pathlib import PurePath
from typing import Any

from baft_client.introspect import has_type
from baft_torch._data.changes import kinds
from baft_torch._data.changes.inventory import Inventory
from baft_torch._data.changes.watch import try_digest
from baft_torch._data.holdings import NUMBERS, find_slots, is_generator

__all__ = ["digest_copied_state"]

MAX_VARIABLES, MAX_VALUES, MAX_BYTES = 64, 1024, 8 << 20


def digest_copied_state(roots: Mapping[str, object]) -> dict[str, int]:
    """Return the digests of the nearest numbers, arrays and containers, by path."""
    generators = [slot.value for slot in find_slots(roots).values() if is_generator(slot.value)]  # they are saved
    variables = Inventory(roots, generators, lists_data=False).own_variables
    settings = (variable for variable in variables if not variable.is_shared and _is_setting(variable.read()))
    digests = {
        variable.path: try_digest(variable, MAX_VALUES, MAX_BYTES, generators)
        for variable in islice(settings, MAX_VARIABLES)
    }
    return {path: digest for path, digest in digests.items() if digest is not None}


def _is_setting(value: Any) -> bool:
    """Leave out text, which is often the path of a temporary directory."""
    if type(value) in (list, tuple):
        return not (value and has_type(value[0], (str, PurePath)))
    return type(value) in (*NUMBERS, dict) or has_type(value, kinds.ARRAYS)
