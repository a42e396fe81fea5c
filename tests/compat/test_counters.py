"""The API reference shows `Counters` as a dataclass of plain values, so a script may log it as JSON."""

import json

from baft_client.source import Counters


def test_the_attributes_of_counters_are_plain_data():
    assert json.loads(json.dumps(vars(Counters())))["sealed"] == 0
