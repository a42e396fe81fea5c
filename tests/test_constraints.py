"""Check that scripts/constraints.txt keeps up with pyproject.toml."""

from importlib.metadata import requires

import tomllib
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from scripts.harness.daemon import ROOT
from scripts.lock import CONSTRAINTS, CUDA_PACKAGES


def applicable(lines, extras=()):
    found = [Requirement(line) for line in lines if not line.startswith("#")]
    return [each for each in found if not each.marker or any(each.marker.evaluate({"extra": e}) for e in ("", *extras))]


def test_every_direct_and_indirect_test_dependency_is_pinned():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    pending, seen = applicable(project["dependencies"] + project["optional-dependencies"]["dev"]), set()
    while pending:
        requirement = pending.pop()
        key = (canonicalize_name(requirement.name), *sorted(requirement.extras))
        if key not in seen and not f"{key[0]}=".startswith(CUDA_PACKAGES):
            seen.add(key)
            pending += applicable(requires(requirement.name) or [], requirement.extras)
    needed = {name for name, *_ in seen} - {"torch"}  # which has no pin on the newest Python
    assert "pluggy" in needed
    pinned = {pin.name for pin in applicable(CONSTRAINTS.read_text().splitlines())}
    assert needed <= pinned, "run scripts/lock.py"
