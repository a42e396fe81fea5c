"""The record of the parameters that training has frozen or unfrozen."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from baft_client.adapter._requires_grad import RequiresGrad, decode_changes
from baftd.errors import FormatError

GOLDEN = Path(__file__).parent / "golden" / "requires-grad-1" / "record.bin"


def test_version_1_is_written_and_read_and_no_other():
    flags, bias = RequiresGrad(), SimpleNamespace(requires_grad=False)
    flags.track({"model.0.weight": SimpleNamespace(requires_grad=False), "model.0.bias": bias})
    assert flags.record() == b""
    bias.requires_grad = True
    assert flags.record() == GOLDEN.read_bytes()
    assert decode_changes(GOLDEN.read_bytes()) == {"model.0.bias": True}
    with pytest.raises(FormatError, match="expected version 1, got 2"):
        decode_changes(GOLDEN.read_bytes().replace(b"version\x01", b"version\x02"))
