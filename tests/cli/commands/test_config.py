"""Test that `baftd config show` describes what the settings do."""

import re

import pytest

from tests.support.cli import Cli


@pytest.mark.parametrize(("name", "value"), [("durable_timeout", "30 min"), ("declare_timeout", "5 min")])
def test_a_default_timeout_is_distinguished_from_the_same_value_when_set(cli: Cli, name: str, value: str) -> None:
    row = next(row for row in cli.json("config", "show")[1]["settings"] if row["name"] == name)
    assert (row["value"], row["default"]) == (value, f"{value} without progress")
    assert re.search(f"{name} +{value} without progress +default", cli("config", "show", "--origin")[1])
    assert re.search(f"{name} +{value} +{row['flag']}", cli("config", "show", "--origin", row["flag"], value)[1])


def test_json_and_the_reference_name_the_same_readers(cli: Cli) -> None:
    rows = [line.split(" | ") for line in cli("config", "show", "--markdown")[1].splitlines() if line.startswith("| `")]
    readers = {row["name"]: row["reader"] for row in cli.json("config", "show")[1]["settings"]}
    assert readers == {row[0].strip("| `"): row[3] for row in rows}
    assert readers["restore_wait"] == "both"
