"""baft_jax is the example for other adapters, so it may use only what baft_client offers them."""

from __future__ import annotations

import ast
import re
from importlib import import_module

from baft_client import LoopCheckpointer
from scripts.harness.daemon import ROOT

PACKAGE = ROOT / "adapters/baft_jax"


def test_only_exported_names_are_imported() -> None:
    imported = [
        (node.module, alias.name)
        for path in PACKAGE.glob("*.py")
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.ImportFrom) and node.module and node.module.startswith("baft_client")
        for alias in node.names
    ]
    assert imported
    for name, member in imported:
        assert "._" not in f"{name}.{member}"
        module = import_module(name)
        assert member in getattr(module, "__all__", ()) or import_module(f"{name}.{member}").__all__


def test_inherited_members_are_documented() -> None:
    source = (PACKAGE / "_checkpointer.py").read_text()
    own = {"_updates", "_extra", "_state", "_template", "_restored", "_initial", "_record", "_recorded", "_unchecked"}
    own |= {"_is_new_job", "_overflow_watch"} | set(re.findall(r"def (_\w+)", source)) - set(dir(LoopCheckpointer))
    own |= {"_hyperparameters", "_objects", "_search", "_searched_tree"}
    documented = set(re.findall(r"`(_\w+)", (ROOT / "docs/developers/contributing.md").read_text()))
    assert set(re.findall(r"self\.(_\w+)", source)) - own <= documented
