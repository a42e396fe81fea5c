"""Check the table of host faults against the matrix that the tests run."""

from scripts.harness.daemon import ROOT
from tests.support.host_faults.table import markdown


def test_the_guarantees_show_the_tested_matrix():
    assert f"\n\n{markdown()}\n\n" in (ROOT / "docs" / "guarantees.md").read_text(), f"paste this table:\n{markdown()}"
