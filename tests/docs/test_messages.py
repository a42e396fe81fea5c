"""Check that messages and help texts work for a user who has only the wheel."""

import ast
import re
import shlex
import sys

import pytest

from baftd.telemetry.trainer_events import WARNINGS
from baftd.text.advice import format_install_command
from scripts.harness.daemon import ROOT

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib

REPOSITORY_FILE = re.compile(
    r"(?<![\w/])(?:\./)?(?:docs|scripts|tests)/|\.(?:md|sbatch)\b|README|CHANGELOG"
    r"|(?:baftd|the|your) checkout|pip install (?:-\S+ )*'?\."
)


def strings(path):
    """Return the string literals of a module. Docstrings count only in the CLI, which may print them as help."""
    nodes = list(ast.walk(ast.parse(path.read_text())))
    is_cli = path.is_relative_to(ROOT / "baftd/cli")
    docstrings = set() if is_cli else {node.value for node in nodes if isinstance(node, ast.Expr)}
    values = [node.value for node in nodes if isinstance(node, ast.Constant) and node not in docstrings]
    return [value for value in values if isinstance(value, str)]


def test_no_message_points_to_a_file_of_the_repository():
    only_in_the_manual = {entry.remedy for entry in WARNINGS.values() if not entry.logs_remedy}
    only_in_the_manual |= {entry.meaning for entry in WARNINGS.values()}
    texts = [
        (path, text)
        for folder in ("baftd", "clients", "adapters")
        for path in (ROOT / folder).rglob("*.py")
        if re.search(r"docs/|scripts/|tests/|\.md|\.sbatch|README|CHANGELOG|checkout|pip ", path.read_text())
        for text in strings(path)
        if text not in only_in_the_manual
    ]
    texts += [
        (path, line) for path in (ROOT / "baftd/daemon/http/static").iterdir() for line in path.read_text().splitlines()
    ]
    assert [(path.name, text) for path, text in texts if REPOSITORY_FILE.search(text)] == []


@pytest.mark.parametrize("extra", ["torch", "mindspore", "jax", "object"])
def test_install_commands_name_the_packages_of_the_extra(extra):
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    requirements = [requirement.partition(";")[0] for requirement in extras[extra]]
    assert shlex.split(format_install_command(extra)) == ["pip", "install", *requirements]
