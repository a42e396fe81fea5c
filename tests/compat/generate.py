"""Write golden files by running a release: python -m tests.compat.generate RELEASE CHECKOUT [NAME ...]

Existing files are never overwritten. See docs/developers/contributing.md.
"""

from __future__ import annotations

import argparse
import json
import shutil
import subprocess
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from scripts.harness.daemon import look_for, wait_until
from tests.compat import archive
from tests.compat.documented_api import Manual
from tests.compat.documents import DOCUMENTS, collect_documents
from tests.compat.interfaces import INTERFACES, describe_interface
from tests.compat.node import SCENARIOS, Node, States
from tests.compat.release import RELEASES, V060, Release, releases_since, start_zygote

FIRST_RELEASES = {
    **{name: case.since for name, case in (SCENARIOS | DOCUMENTS).items()},
    **INTERFACES,
    "documented-api": V060,
}
NEUTRAL_BASE = Path("/tmp/baftd-golden")
"""The state directory records absolute durable paths, so use a fixed one. It does not exist during the tests."""


def crash(node: Node, arguments: str, tier: str, ready: Callable[[], bool] = lambda: True) -> States:
    """Train, wait for the scenario's step in `tier`, then kill the daemon before it can react to the ranks' death."""
    with node.training(f"{arguments} --hold") as states:
        wait_until(lambda: node.scenario.step in node.checkpoints(tier) and ready(), node.logs)
        assert tier == "durable" or node.scenario.step not in node.checkpoints("durable")
        node.daemon.kill()
    return states


def restart_and_crash(node: Node) -> States:
    """Crash during a second attempt, once the activity file records it."""
    node.train("--steps 2 --save 2 --hold")
    path = node.dirs.state / ".activity.json"
    return crash(node, "--steps 5", "memory", lambda: path.exists() and json.loads(path.read_text())[0]["step"] == 5)


def write_tags(node: Node) -> States:
    """Pin steps 2 and 3, abandon steps 5 and 6 of the first epoch, and diverge in step 6 of the new branch."""
    node.train("--steps 6 --save 1 2 3 4 5 6 --hold")
    for command in ("pin 2 --label best", "pin 3", "restore --step 4"):
        node.cli(f"{command} --job golden")

    def has_all_kinds() -> bool:
        kinds = {path.name.split("-")[1] for path in look_for(node.dirs.durable, "TAG-*")}
        return kinds >= {"pin", "lineage", "abandoned", "diverged"}

    return crash(node, "--steps 6 --save 5 6 --variant diverging", "durable", has_all_kinds)


def overflow(node: Node) -> States:
    """Crash once the overflows count as a divergence. Step 40 is then durable, but must not be resumed."""

    def is_marked() -> bool:
        return 40 in node.checkpoints("durable") and bool(look_for(node.dirs.durable, "TAG-diverged-step-40.*"))

    return crash(node, "--steps 40 --save 5 40", "durable", is_marked)


def write_roster(node: Node) -> States:
    """Finish a run that starts on another node, which is then drained."""
    with Node(node.zygote, "roster", node.checkout) as other:
        other.dirs.more |= {"node": "node-b", **{name: node.dirs.more[name] for name in ("redis", "durable_dir")}}
        other.start()
        other.train("--steps 2")
        node.cli("drain node-b --job golden")
        other.daemon.terminate()
    return node.train("--steps 5")


def fork_partially(node: Node) -> States:
    """Replace the job with a fork in which the table rows of rank 1 are those of step 2."""
    states = crash(node, "--steps 5 --save 2", "memory")
    node.lose_slots(rank=1)
    node.start()
    node.cli("fork --job golden --partial --as partial")
    node.cli("rm --job golden --yes")
    node.cli("fork --job partial --step 5 --as golden")
    return states


def export_and_import(node: Node, command: str) -> None:
    """Replace the job with an import of what `command` exports."""
    node.start()
    node.cli(f"{command} --job golden --step 5 --to exported")
    node.daemon.kill()
    for directory in (node.dirs.durable, node.dirs.state, node.dirs.shm):
        shutil.rmtree(directory)
        directory.mkdir(mode=0o700)
    node.start()
    node.cli("import exported --job golden")


def populate(node: Node, name: str) -> States:
    """Run the scenario's job and return the states of the run that wrote the step to resume from."""
    if name.endswith("crashed"):
        return crash(node, "--steps 5 --save 2", "memory")
    if name.endswith("restarted"):
        return restart_and_crash(node)
    if name == "tags":
        return write_tags(node)
    if name == "roster":
        return write_roster(node)
    if name.endswith("overflows"):
        return overflow(node)
    if name.endswith(("account", "streaming")):
        return node.train("--steps 5")
    if name.endswith("partial"):
        return fork_partially(node)
    if "rollback" in name:
        states = node.train("--steps 6 --save 2 4 6 --hold")
        node.cli("restore --job golden --step 2")
        return states if name.endswith("pending") else crash(node, "--steps 3 --variant branch", "memory")
    if name == "finished":
        return node.train("--steps 5 --save 2")
    states = crash(node, "--steps 7 --save 2 5", "durable")
    if name.endswith("imported"):
        export_and_import(node, "restore --format mindspore")
    if name.endswith("archive"):
        export_and_import(node, "export --format archive --bits 4")
    return states


def generate_scenario(name: str, make_node: Callable[[str], Node], path: Path) -> dict[str, Any]:
    """Write the archive and return the first and last state of the release's own resume from it."""
    with make_node(name) as node:
        NEUTRAL_BASE.symlink_to(node.dirs.base)
        node.callback(NEUTRAL_BASE.unlink)
        node.callback(node.daemon.close)  # after a failure, it would create a directory in place of the link
        node.dirs.more["durable_dir"] = str(NEUTRAL_BASE / "durable")
        node.start()
        original = populate(node, name)
        node.daemon.kill()
        archive.pack(path, node.dirs, node.redis, node.scenario.parts)
    with make_node(name) as node:
        node.start(path)
        resumed = node.train()
    step = str(node.scenario.step)
    for before, after in zip(original, resumed, strict=True):
        assert next(iter(after)) == step, f"{name}: expected to resume from step {step}, got steps {list(after)}"
        changed = [key for key, value in after[step].items() if value != before[step][key]]
        if not node.scenario.has_exact_tables:
            changed = [key for key in changed if "embedding_bags" not in key]
        assert not changed, f"{name}: saved {before[step]}, restored {after[step]}"
    return {"resumed": [rank[step] for rank in resumed], "final": [list(rank.values())[-1] for rank in resumed]}


def generate(name: str, make_node: Callable[[str], Node], release: Release) -> dict[str, Any]:
    if name in SCENARIOS:
        return generate_scenario(name, make_node, release.golden / f"{name}.tar.xz")
    if name in DOCUMENTS:
        return collect_documents(name, make_node, release)
    with make_node("numpy") as node:
        return describe_interface(name, node) if name in INTERFACES else Manual(node.checkout).api()


def main() -> None:
    releases = {release.name: release for release in RELEASES}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("release", choices=releases)
    parser.add_argument("checkout", type=Path, help="unmodified git work tree of the release")
    parser.add_argument("names", nargs="*", help="the cases to write [all that are missing]")
    args = parser.parse_args()
    release, checkout = releases[args.release], args.checkout.resolve()
    command = ["git", "-C", str(checkout), "diff", "--quiet", release.commit]
    if subprocess.run(command, timeout=60, check=False).returncode:
        parser.error(f"{checkout} differs from commit {release.commit}")
    names = [name for name, first in FIRST_RELEASES.items() if release in releases_since(first)]
    if unknown := set(args.names) - set(names):
        parser.error(f"release {release} has no case {', '.join(sorted(unknown))}; choose from {', '.join(names)}")
    release.golden.mkdir(exist_ok=True)
    with start_zygote(checkout) as zygote:
        make_node = partial(Node, zygote, checkout=checkout)
        with make_node("numpy") as node:
            imported = node.run_python("-c", "import baft_client, json; print(json.dumps(baft_client.__file__))")
            version = node.cli("version")["baftd"]
        if not Path(imported).is_relative_to(checkout / "clients") or version != release.version:
            parser.error(f"Python imports {imported} and baftd {version} instead of the packages in {checkout}")
        for name in args.names or names:
            path = release.golden / f"{name}.json"
            if not path.exists():
                entries = sorted(generate(name, make_node, release).items())
                lines = ",\n".join(f"{json.dumps(key)}: {json.dumps(value)}" for key, value in entries)
                path.write_text(f"{{\n{lines}\n}}\n")
                print(f"wrote {name}", flush=True)


if __name__ == "__main__":
    main()
