"""Write golden files by running a release: python -m tests.compat.generate CHECKOUT OUTPUT

Existing files are never overwritten. See docs/compatibility.md.
"""

from __future__ import annotations

import argparse
import json
import shutil
from pathlib import Path
from typing import Any

from scripts.harness.daemon import wait_until
from tests.compat import archive
from tests.compat.documents import collect_documents
from tests.compat.node import PROGRAMS, SCENARIOS, Node, States

NAMES = (*SCENARIOS, "api-core", "api-torch", "api-mindspore", "wire", "documents")
NEUTRAL_BASE = Path("/tmp/baftd-golden")
"""The state directory records absolute durable paths, so use a fixed one. It does not exist during the tests."""


def crash(node: Node, arguments: str, tier: str) -> States:
    """Train, wait for the scenario's step in `tier`, then kill the daemon before it can react to the ranks' death."""
    with node.training(f"{arguments} --hold") as states:
        wait_until(lambda: node.scenario.step in node.checkpoints(tier), node.logs)
        assert tier == "durable" or node.scenario.step not in node.checkpoints("durable")
        node.daemon.kill()
    return states


def populate(node: Node, name: str) -> States:
    """Run the scenario's job and return the states of the run that wrote the step to resume from."""
    if name.endswith("crashed"):
        return crash(node, "--steps 5 --save 2", "memory")
    if "rollback" in name:
        states = node.train("--steps 6 --save 2 4 6 --hold")
        node.cli("restore --job golden --step 2")
        return states if name.endswith("pending") else crash(node, "--steps 3 --variant branch", "memory")
    if name == "finished":
        return node.train("--steps 5 --save 2")
    states = crash(node, "--steps 7 --save 2 5", "durable")
    if name.endswith("imported"):
        node.start()
        node.cli("restore --job golden --step 5 --to exported --format mindspore")
        node.daemon.kill()
        for directory in (node.dirs.durable, node.dirs.state, node.dirs.shm):
            shutil.rmtree(directory)
            directory.mkdir(mode=0o700)
        node.start()
        node.cli("import exported --job golden")
    return states


def generate_scenario(name: str, checkout: Path, path: Path) -> dict[str, Any]:
    """Write the archive and return the first and last state of the release's own resume from it."""
    with Node(name, checkout) as node:
        NEUTRAL_BASE.symlink_to(node.dirs.base)
        node.callback(NEUTRAL_BASE.unlink)
        node.dirs.more["durable_dir"] = str(NEUTRAL_BASE / "durable")
        node.start()
        original = populate(node, name)
        node.daemon.kill()
        archive.pack(path, node.dirs, node.redis, node.scenario.parts)
    with Node(name, checkout) as node:
        node.start(path)
        resumed = node.train()
    step = str(node.scenario.step)
    for before, after in zip(original, resumed, strict=True):
        assert next(iter(after)) == step, f"{name}: expected to resume from step {step}, got steps {list(after)}"
        assert after[step].items() <= before[step].items(), f"{name}: saved {before[step]}, restored {after[step]}"
    return {"resumed": [rank[step] for rank in resumed], "final": [list(rank.values())[-1] for rank in resumed]}


def generate(name: str, checkout: Path, output: Path) -> dict[str, Any]:
    if name in SCENARIOS:
        return generate_scenario(name, checkout, output / f"{name}.tar.xz")
    with Node(checkout=checkout) as node:
        if name == "documents":
            return collect_documents(node, output)
        if name == "wire":
            return node.run_python(PROGRAMS / "sample_messages.py")
        return node.run_python(PROGRAMS / "describe_api.py", name.removeprefix("api-"))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("checkout", type=Path, help="source tree of the release")
    parser.add_argument("output", type=Path)
    args = parser.parse_args()
    checkout = args.checkout.resolve()
    with Node(checkout=checkout) as node:
        imported = node.run_python("-c", "import baft_client, json; print(json.dumps(baft_client.__file__))")
    if not Path(imported).is_relative_to(checkout / "clients"):
        parser.error(f"{checkout} is not a checkout of baftd: Python imports {imported} instead")
    args.output.mkdir(parents=True, exist_ok=True)
    for name in NAMES:
        path = args.output / f"{name}.json"
        if not path.exists():
            entries = sorted(generate(name, checkout, args.output).items())
            path.write_text("{\n" + ",\n".join(f"{json.dumps(k)}: {json.dumps(v)}" for k, v in entries) + "\n}\n")
            print(f"wrote {name}", flush=True)


if __name__ == "__main__":
    main()
