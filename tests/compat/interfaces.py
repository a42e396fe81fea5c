"""Describe the interfaces that can be read from the code, without a daemon."""

from __future__ import annotations

from typing import Any

from tests.compat.node import PROGRAMS, Node
from tests.compat.release import V020, V060

INTERFACES = {"commands": V060, "settings": V060, "errors": V060, "metrics": V020}
"""The first release that has each golden file."""


def describe_interface(name: str, node: Node) -> dict[str, Any]:
    return node.run_python(PROGRAMS / "describe_interface.py", name)
