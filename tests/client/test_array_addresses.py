"""`array_addresses` against NumPy's own answer."""

from __future__ import annotations

import numpy as np
import pytest

from baft_client.adapter.watch import array_addresses


def test_views_and_subclasses_have_numpys_addresses() -> None:
    base = np.arange(24.0).reshape(4, 6)
    arrays = [base, base[1:], base[::-1, 2], np.zeros(()), np.zeros(0)]
    for some in ([], arrays, [*arrays, base[2:].view(np.recarray)]):
        assert array_addresses(some) == [array.ctypes.data for array in some]


def test_other_objects_are_not_read_as_arrays() -> None:
    with pytest.raises(AttributeError):
        array_addresses([np.zeros(1), b"bytes"])
