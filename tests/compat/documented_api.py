"""List the Python API that the docs of a checkout show to users. Only that API is kept compatible.

A name is shown if a guide spells out its path, or if the API reference has it. The reference has the exports of the
modules in docs/api.md. Of a class, it has the public members with a docstring, and the fields. A member also counts
if a guide mentions its name in code, although a common word such as `name` may mean something else there.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tests.compat.source_tree import Definition, SourceTree

DEVELOPER_PAGES = {"architecture.md", "benchmarks.md", "contributing.md", "formats.md", "tested.md"}
HISTORY_PAGES = {"upgrades.md"}
"""They may name what a release has removed."""
FILE_NAMES = {"baftd.log", "baftd.service", "baftd.sock", "baftd.toml"}
HOST_NAMES = {"baftd.svc"}
ADAPTER_BASE = "LoopCheckpointer"
CONTEXT_METHODS = {"__enter__", "__exit__"}


def _code_spans(page: str) -> list[str]:
    return [span.strip("`") for span in re.findall(r"^```.*?^```|`[^`]+`", page, re.DOTALL | re.MULTILINE)]


class Manual:
    """The user docs of a checkout. `code` has the guides' code blocks and inline code."""

    def __init__(self, root: Path) -> None:
        self.source = SourceTree(root)
        docs = root / "docs"
        guides = [page for page in sorted(docs.glob("*.md")) if page.name not in DEVELOPER_PAGES | HISTORY_PAGES]
        _, adapter_guide = next(docs.rglob("contributing.md")).read_text().split("\n## Writing an adapter\n")
        pages = [page.read_text() for page in (root / "README.md", *guides)]
        self.code = [span for page in (*pages, adapter_guide) for span in _code_spans(page)]
        self.hooks = set(re.findall(r"`(_\w+)", adapter_guide))
        self.modules = re.findall(r"\[`([\w.]+)`\]\([^)]+\.py\)", (docs / "api.md").read_text())
        self._referenced = {f"{module}.{name}" for module in self.modules for name in self.source.exports(module)}
        self._mentioned = {*self.code, *self.findall(r"\.(\w+)"), *self.findall(r"(\w+)\(")}

    def findall(self, pattern: str) -> list[Any]:
        return [match for span in self.code for match in re.findall(pattern, span)]

    def paths(self) -> set[str]:
        """Return the exports that the reference lists, and the paths that the guides spell out, import or run."""
        paths = self._referenced | set(self.modules)
        paths |= set(self.findall(r"\bbaft(?:d|_[a-z]+)(?:\.\w+)+")) - FILE_NAMES - HOST_NAMES
        paths |= {f"{package}.__main__" for package in self.findall(r"python -m (baft[\w.]+)")}
        for module, names in self.findall(r"from (baft[\w.]+) import (\w+(?:, \w+)*)"):
            paths |= {f"{module}.{name}" for name in names.split(", ")}
        # The guides import from this package, which the reference does not list, and use its names without a path.
        return paths | {f"baft_client.{name}" for name in self.source.exports("baft_client") if name in self._mentioned}

    def api(self) -> dict[str, dict[str, Any]]:
        """Return the signature of each name that is shown, by its path."""
        api = {}
        for path in self.paths():
            definition = self.source.find(path)
            assert definition, f"the docs show {path}, which does not exist"
            api.update(self._describe(path, definition))
        return api

    def _describe(self, path: str, definition: Definition) -> Iterator[tuple[str, dict[str, Any]]]:
        module, _, name = path.rpartition(".")
        comes_from_attach = definition.is_class and name.endswith("Checkpointer") and name != ADAPTER_BASE
        yield path, {} if comes_from_attach else self.source.signature(definition)
        if definition.is_class:
            yield from self._describe_members(path, definition)
        elif name.startswith("attach") and definition.is_function and not definition.is_member:
            checkpointer = self.source.result_class(definition)
            if checkpointer.node.name not in self.source.exports(module):
                yield from self._describe_members(f"{path}()", checkpointer)

    def _describe_members(self, path: str, cls: Definition) -> Iterator[tuple[str, dict[str, Any]]]:
        listed = {field.name for field in self.source.fields(cls)} | _listed_attributes(cls) | self._mentioned
        hooks = self.hooks | self._optional_hooks(cls) if cls.node.name == ADAPTER_BASE else set()
        is_in_reference = any(path == export or path.startswith(f"{export}.") for export in self._referenced)
        for name, member in self.source.members(cls).items():
            is_shown = name in listed or (is_in_reference and (member.has_docstring or name.isupper()))
            if name in CONTEXT_METHODS:  # Python passes their arguments by position
                yield f"{path}.{name}", {}
            elif name in hooks or (is_shown and not name.startswith("_")):
                yield from self._describe(f"{path}.{name}", member)

    def _optional_hooks(self, base: Definition) -> set[str]:
        """Return the methods in the section of loop.py to which the guide for adapters refers."""
        text = (self.source.root / "clients" / f"{base.module.replace('.', '/')}.py").read_text()
        _, rest = text.split("--- implemented by adapters\n")
        return set(re.findall(r"^    def (\w+)", rest.partition("# ---")[0], re.MULTILINE))


def _listed_attributes(cls: Definition) -> set[str]:
    """Return the names under "Attributes:" in the docstring of a class."""
    section = (ast.get_docstring(cls.node) or "").partition("Attributes:\n")[2].partition("\n\n")[0]
    return set(re.findall(r"^    (\w+):", section, re.MULTILINE))
