"""Check that the API that each release documented still exists, and that today's docs show only names that exist."""

from __future__ import annotations

import importlib
import re
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from scripts.harness.daemon import ROOT
from scripts.harness.zygote import Zygote
from tests.compat.comparison import api_breaks
from tests.compat.documented_api import Manual
from tests.compat.interfaces import describe_interface
from tests.compat.node import Node
from tests.compat.release import V060, Release, releases_since
from tests.compat.source_tree import SourceTree

ANNOUNCED_BREAKS: set[tuple[Release, str]] = set()
"""The paths that have changed on purpose. The changelog must give the upgrade step for each."""
RECEIVERS = {"ckpt": "Checkpointer", "checkpointer": "Checkpointer", "store": "CheckpointStore", "session": "Session"}
"""The variables of the guides' examples, and how the names of their classes end."""


@pytest.fixture(scope="module")
def manual() -> Manual:
    return Manual(ROOT)


@pytest.fixture(scope="module")
def api(manual: Manual) -> dict[str, dict[str, Any]]:
    return manual.api()


def breaks(released: dict[str, dict[str, Any]], source: SourceTree) -> Iterator[tuple[str, str]]:
    """Yield each path of `released` that `source` lacks or has changed incompatibly, whatever its docs show."""
    for path, signature in released.items():
        definition = source.find(path)
        changes = api_breaks(signature, source.signature(definition)) if definition else ["is missing"]
        yield from ((path, change) for change in changes)


@pytest.mark.parametrize("release", releases_since(V060), ids=str)
def test_the_api_that_a_release_documented_is_kept(manual: Manual, release: Release) -> None:
    found = breaks(release.read("documented-api"), manual.source)
    broken = [f"{path}: {change}" for path, change in found if (release, path) not in ANNOUNCED_BREAKS]
    assert not broken, "\n".join(broken)


def test_every_documented_path_exists(manual: Manual) -> None:
    assert [path for path in sorted(manual.paths()) if not manual.source.find(path)] == []


def test_lazy_exports_can_be_imported(manual: Manual) -> None:
    """The source names them only for type checkers."""
    package = importlib.import_module("baft_client")
    assert [name for name in manual.source.exports("baft_client") if not hasattr(package, name)] == []


def test_every_documented_hook_exists(manual: Manual) -> None:
    members = manual.source.members(manual.source.find("baft_client.LoopCheckpointer"))
    assert "_collect" in manual.hooks
    assert manual.hooks - set(members) == set()


def test_the_guides_use_only_members_that_exist(manual: Manual, api: dict[str, dict[str, Any]]) -> None:
    def exists(receiver: str, member: str) -> bool:
        if receiver == "checkpointer" and member == "store":  # in torchtitan, it is the checkpoint manager
            return "baft_torch.integrations.torchtitan.BaftCheckpointManager.store" in api
        return any(path.endswith(f"{RECEIVERS[receiver]}.{member}") for path in api)

    used = set(manual.findall(rf"\b({'|'.join(RECEIVERS)})\.(?=(\w+))"))
    assert ("ckpt", "resume") in used
    assert sorted(f"{receiver}.{member}" for receiver, member in used if not exists(receiver, member)) == []


def test_the_guides_pass_only_arguments_that_exist(manual: Manual, api: dict[str, dict[str, Any]]) -> None:
    passed = {}
    for receiver, function, arguments in manual.findall(r"(?:([\w.]+)\.)?(\w+)\((?=((?:[^()]|\([^()]*\))*)\))"):
        owner = receiver.rpartition(".")[2]
        if owner in RECEIVERS:
            ending = f"{RECEIVERS[owner]}.{function}"
        else:
            ending = f".{owner}.{function}" if owner else f".{function}"
        signatures = [entry for path, entry in api.items() if f".{path}".endswith(ending) and entry.get("callable")]
        if signatures and not any("**" in entry["variadic"] for entry in signatures):
            accepted = {name for entry in signatures for name in (*entry["required"], *entry["optional"])}
            for keyword in re.findall(r"(\w+)=(?!=)", re.sub(r"\([^()]*\)|\"[^\"]*\"", "", arguments)):
                passed[f"{ending}({keyword}=)"] = keyword in accepted
    assert passed[".baft_torch.attach(job=)"]
    assert sorted(call for call, exists in passed.items() if not exists) == []


def test_the_guides_use_only_commands_and_flags_that_exist(manual: Manual, zygote: Zygote) -> None:
    with Node(zygote) as node:
        commands = describe_interface("commands", node)
    used = set()
    for words in manual.findall(r"(?m)(?:^|\$ )\s*baftd ([a-z](?:\\\n|[^\n#|;&])*)"):
        subcommand, *arguments = words.partition(" -- ")[0].split()
        command = f"baftd {subcommand}"
        if arguments and f"{command} {arguments[0]}" in commands and not arguments[0].startswith("-"):
            command += f" {arguments[0]}"
        flags = re.findall(r"(?<!\S)--[a-z][\w-]*", re.sub(r"'[^']*'|\"[^\"]*\"", "", " ".join(arguments)))
        used |= {command, *(f"{command} {flag}" for flag in flags)}
    assert "baftd restore --job" in used
    assert sorted(used - set(commands)) == []


EXAMPLE = {
    "README.md": "Call `baft_torch.attach(model, job=...)`, and read `ckpt.steps`.",
    "docs/api.md": "[`baft_torch`](../adapters/baft_torch/__init__.py)",
    "docs/contributing.md": "`baft_torch.Base.internal`\n## Writing an adapter\n",
    "clients/baft_client/__init__.py": "__all__ = []",
    "adapters/baft_torch/__init__.py": """
        from baft_torch.impl import Checkpointer, Counters, attach, helper
        __all__ = ["Checkpointer", "Counters", "attach"]
    """,
    "adapters/baft_torch/impl.py": """
        TIMEOUT = 5
        class Base:
            def __init__(self):
                self.steps = 0
            def save(self, pin=None, timeout=TIMEOUT):
                "Documented."
            def internal(self): ...
        class Checkpointer(Base):
            @property
            def epoch(self):
                "Documented."
        @dataclass
        class Counters:
            sealed: int = 0
            torn: int = 0
        def attach(model, *, job, strict=False) -> Checkpointer: ...
        def helper(): ...
    """,
}


def write_example(root: Path, old: str = "", new: str = "") -> Path:
    for name, text in EXAMPLE.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(textwrap.dedent(text).replace(old, new))
    return root


@pytest.mark.parametrize(
    ("old", "new", "broken"),
    [
        ("helper", "renamed", None),
        ("def internal", "def renamed", None),
        ("Base", "Renamed", None),
        ("strict=False", "strict=False, added=None", None),
        ("torn: int = 0", "torn: int = 0; added: int = 0", None),
        ("def attach", "def renamed", "attach"),
        ("attach", "renamed", "attach"),  # in the docs too
        ("strict=False", "renamed=False", "attach"),
        ("strict=False", "strict=False, added", "attach"),
        ("model, *,", "*, model,", "attach"),
        ("def save", "def renamed", "Checkpointer.save"),
        ("TIMEOUT = 5", "TIMEOUT = 6", "Checkpointer.save"),
        ("pin=None, timeout=TIMEOUT", "timeout=TIMEOUT, pin=None", "Checkpointer.save"),
        ("self.steps", "self.renamed", "Checkpointer.steps"),
        ("@property", "", "Checkpointer.epoch"),
        ("sealed: int = 0", "added: int = 0; sealed: int = 0", "Counters"),
    ],
)
def test_only_changes_to_documented_names_break_the_api(tmp_path: Path, old: str, new: str, broken: str | None) -> None:
    released = Manual(write_example(tmp_path / "released")).api()
    changed = SourceTree(write_example(tmp_path / "changed", old, new))
    assert {path for path, _ in breaks(released, changed)} == ({f"baft_torch.{broken}"} if broken else set())
