"""Collect the `--json` documents of the CLI for a golden archive."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from tests.compat.node import Node

STORED_JOB_COMMANDS = (
    "list",
    "show 5 --job golden --tensors",
    "verify 5 --job golden",
    "restore --job golden --at-most 4 --dry-run",
    "restore --job golden --to exported --format safetensors",
    "restore --job missing",
    "gc --dry-run",
    "plan --preset llama-2-7b --tp 2 --dp 2 --ranks-per-node 2",
    "config show",
    "doctor",
    "version",
    "keygen",
)
RUNNING_JOB_COMMANDS = ("status", "show --bubbles --job golden", "trace --job golden -o trace.json")


def collect_documents(node: Node, golden: Path) -> dict[str, Any]:
    """Return the documents by command, with placeholders for local paths."""
    node.start(golden / "numpy.tar.xz")
    documents = {command: node.cli(command, check=False) for command in STORED_JOB_COMMANDS}
    with node.training("--steps 20 --save 20 --hold"):
        documents |= {command: node.cli(command, check=False) for command in RUNNING_JOB_COMMANDS}
    del documents["doctor"]["findings"][1:]  # the findings describe this machine and all have the same keys
    text = json.dumps(documents)
    for placeholder, path in (("<base>", node.dirs.base), ("<shm>", node.dirs.shm), ("<checkout>", node.checkout)):
        text = text.replace(str(path), placeholder)
    return json.loads(text)
