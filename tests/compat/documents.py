"""Collect what running daemons and commands report: `--json` documents, HTTP responses and metric series."""

from __future__ import annotations

import http.client
import json
import sys
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from prometheus_client.parser import text_string_to_metric_families

from scripts.harness.daemon import wait_until
from scripts.harness.redis_server import free_port
from tests.compat import archive
from tests.compat.node import PROGRAMS, TIMEOUT, Node
from tests.compat.release import V010, V020, V030, V040, V050, Release

Documents = dict[str, Any]
"""Documents by their source: a command, "GET <path>", "metric <name>", "notification <event>" or "stored <name>"."""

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
OFFLINE_COMMANDS = (
    "list --durable-dir durable",
    "show 5 --job golden --durable-dir durable",
    "verify --job golden --durable-dir durable",
    "status",
    "keygen --shared",
    "plan --preset list",
    "plan --preset llama-2-7b --dp 2 --ranks-per-node 1 --save-layout saved.layout",
    "plan --preset llama-2-7b --pp 2 --dp 2 --ranks-per-node 1 --show-ranks 0:2 --rank 0 --onto saved.layout"
    " --micro 4 --forward-ms 40",
)
MANAGEMENT_COMMANDS = (
    "pin 2 --job golden --label best",
    "pin 5 --job golden --label best",
    "list --job golden",
    "rm --job golden --step 5 --yes",
    "fork --job golden --label best --as forked",
    "unpin --job golden --label best",
    "restore --job golden --to dcp --format dcp",
    "import dcp --job imported",
    "rm --job forked --dry-run",
    "rm --job forked --yes",
    "restore --job golden --step 2",
)
ROUTES = (
    "/", "/healthz", "/readyz", "/metrics", "/api/overview", "/api/timeline?job=golden", "/api/history?job=golden",
    "/api/checkpoints?job=golden", "/api/checkpoints?job=missing", "/missing",
)  # fmt: skip


def _run(node: Node, *commands: str) -> Documents:
    return {command: node.cli(command, check=False) for command in commands}


def _basic_commands(node: Node, golden: Path) -> Documents:
    node.start(golden / "numpy.tar.xz")
    documents = _run(node, *STORED_JOB_COMMANDS)
    with node.training("--steps 20 --save 20 --hold"):
        documents |= _run(node, *RUNNING_JOB_COMMANDS)
    del documents["doctor"]["findings"][1:]  # the findings describe this machine and all have the same keys
    return documents


def _management_commands(node: Node, golden: Path) -> Documents:
    archive.unpack(golden / "torch.tar.xz", node.dirs, None)
    documents = _run(node, *OFFLINE_COMMANDS)
    node.start()
    return documents | _run(node, *MANAGEMENT_COMMANDS)


def _tags(node: Node, golden: Path) -> Documents:
    archive.unpack(golden / "tags.tar.xz", node.dirs, None)
    documents = _run(node, "list --durable-dir durable", "restore --job golden --to exported --durable-dir durable")
    node.start()
    return documents | _run(node, "restore --job golden --dry-run", "restore --job golden --label best")


def _activity(node: Node, golden: Path) -> Documents:
    """Read the failures and resumes that an earlier daemon recorded."""
    port = free_port()
    node.dirs.more["http_listen"] = f"127.0.0.1:{port}"
    node.start(golden / "restarted.tar.xz")
    wait_until(lambda: _get(port, "/api/overview")["status"] == 200, node.logs)
    (job,) = _get(port, "/api/overview")["json"]["jobs"]
    return {"stored activity": {key: job[key] for key in ("name", "step", "restarts", "events")}}


def _selftest(node: Node, golden: Path) -> Documents:
    documents = _run(node, "selftest --framework torch --device cpu --size 1MiB --steps 4")
    for report in documents.values():  # warnings depend on the machine and its load
        report["findings"].clear()
        for result in report["rounds"]:
            result["warnings"].clear()
    return documents


def _exports(node: Node, golden: Path) -> Documents:
    archive.unpack(golden / "torch.tar.xz", node.dirs, None)
    export = "export --job golden --durable-dir durable --to"
    return _run(node, f"{export} exact", f"{export} rounded --dtype bf16")


def _check(node: Node, golden: Path) -> Documents:
    trainer = (sys.executable, str(PROGRAMS / "train_numpy.py"), ".", "--steps", "8")
    return {"check": node.cli("check --steps 4 --kill-after 2", "--", *trainer)}


def _cluster(node: Node, golden: Path) -> Documents:
    """Migrate a crashed job into Redis, resume it, and read the status, the routes and the metrics."""
    port = free_port()
    node.dirs.more["http_listen"] = f"127.0.0.1:{port}"
    archive.unpack(golden / "crashed.tar.xz", node.dirs, None)
    documents = _run(node, "adopt")
    node.start()

    def has_all_data() -> bool:
        documents.update({f"GET {path}": _get(port, path) for path in ROUTES})
        bodies = [documents[f"GET /api/{name}?job=golden"].get("json", {}) for name in ("history", "checkpoints")]
        overview = documents["GET /api/overview"].get("json", {})
        jobs = [job for job in overview.get("jobs", ()) if job.get("tiers", {}).get("durable", {}).get("step") == 20]
        return bool(jobs and bodies[0].get("samples") and bodies[1].get("rows"))

    with node.training("--steps 20 --save 20 --hold"):
        wait_until(has_all_data, lambda: f"step 20 in every document: {documents}", timeout=60, pause=0.2)
        documents |= _run(node, "status", "save --job golden")
        return documents | _describe_series(_request(port, "/metrics")[1])


def _roster(node: Node, golden: Path) -> Documents:
    """Read a stored roster, and then what the commands and the metrics say about the next run."""
    port = free_port()
    node.dirs.more["http_listen"] = f"127.0.0.1:{port}"
    node.start(golden / "roster.tar.xz")
    documents = {"stored roster": node.cli("nodes")} | _run(node, "drain node-b --job golden")
    with node.training("--steps 6 --save 6 --hold"):
        documents |= _run(node, "nodes")
        status = node.cli("status", check=False)
        documents["status"] = {key: status[key] for key in ("version", "kind")} | status["progress"]["golden"]["run"]
        wait_until(lambda: "baftd_job_node_role{" in _request(port, "/metrics")[1], "the roles in the metrics")
        series = _describe_series(_request(port, "/metrics")[1])
        documents |= {name: one for name, one in series.items() if "label role" in one}
        return documents | _run(node, "readmit node-b")


def _stored_account(node: Node) -> Documents:
    """Return the stored run's crash and end. Call it during a new run, because the status omits old jobs."""

    def entries() -> list[Any]:
        account = node.cli("status", check=False)["progress"].get("golden", {}).get("account")
        return account["entries"] if account else []

    wait_until(entries, "the account in the status", timeout=TIMEOUT, pause=0.2)
    return {"stored account": {"entries": entries()[:2]}}


def _operating(node: Node, golden: Path) -> Documents:
    """Read a roster's stored account, then restart and cancel the next run, and read its notifications."""
    port = free_port()
    node.dirs.more["http_listen"] = f"127.0.0.1:{port}"
    node.start(golden / "roster-account.tar.xz")
    notifications = node.dirs.base / "incidents.jsonl"
    notifications.touch()
    with node.training("--steps 6 --hold"):
        documents = _stored_account(node) | _run(node, "restart --job golden")
        series = _describe_series(_request(port, "/metrics")[1])
        documents |= {name: series[name] for name in ("metric baftd_job_incident", "metric baftd_job_incidents_total")}
        documents |= _run(node, "cancel --job golden")
        wait_until(lambda: notifications.read_text().count("\n") == 2, node.logs, timeout=TIMEOUT)
    for event in map(json.loads, notifications.read_text().splitlines()):
        documents[f"notification {event['event']}"] = event
    return documents


def _quantized_archive(node: Node, golden: Path) -> Documents:
    """Read the mark of a job that came from an archive, import the stored archive again, and write another."""
    node.start(golden / "torchrec-archive.tar.xz")
    export = "export --job again --format archive --to second"
    return _run(node, "list --job golden", "show 5 --job golden", "import exported --job again", export)


def _partial_fork(node: Node, golden: Path) -> Documents:
    archive.unpack(golden / "torchrec-crashed.tar.xz", node.dirs, node.redis)
    node.lose_slots(rank=1)
    node.start()
    fork = "fork --job golden --partial --as partial"
    return {command: node.cli(command) for command in (f"{fork} --dry-run", fork)}


def _request(port: int, path: str) -> tuple[http.client.HTTPResponse, str]:
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT)) as connection:
        connection.request("GET", path)
        response = connection.getresponse()
        return response, response.read().decode()


def _get(port: int, path: str) -> dict[str, Any]:
    response, body = _request(port, path)
    described = {"status": response.status, "type": response.headers.get_content_type()}
    return described | ({"json": json.loads(body)} if described["type"] == "application/json" else {})


def _describe_series(text: str) -> Documents:
    """Return the type of each metric in a scrape, and the values of its labels."""
    described: Documents = {}
    for family in text_string_to_metric_families(text):
        for sample in family.samples:
            entry = described.setdefault(f"metric {sample.name}", {"type": family.type})
            for label, value in sample.labels.items():
                if label != "version":
                    entry[f"label {label}"] = sorted({*entry.get(f"label {label}", ()), value})
    return described


@dataclass(frozen=True)
class Collection:
    """A function that returns the contents of one golden file, and the scenario whose settings its node gets."""

    collect: Callable[[Node, Path], Documents]
    since: Release
    scenario: str = "numpy"
    marks: tuple[pytest.MarkDecorator, ...] = ()


DOCUMENTS = {
    "documents": Collection(_basic_commands, V010),
    "documents-management": Collection(_management_commands, V020),
    "documents-cluster": Collection(_cluster, V020, "redis-crashed"),
    "documents-tags": Collection(_tags, V020),
    "documents-activity": Collection(_activity, V020),
    "documents-selftest": Collection(_selftest, V020, marks=(pytest.mark.full,)),
    "documents-export": Collection(_exports, V030),
    "documents-check": Collection(_check, V030, marks=(pytest.mark.slow,)),
    "documents-roster": Collection(_roster, V040, "roster", marks=(pytest.mark.slow,)),
    "documents-operating": Collection(_operating, V050, "roster-account"),
    "documents-archive": Collection(_quantized_archive, V050),
    "documents-partial": Collection(_partial_fork, V050, "torchrec-crashed"),
}


def collect_documents(name: str, make_node: Callable[[str], Node], release: Release) -> Documents:
    """Return the documents for the archives of `release`, with placeholders for local paths."""
    with make_node(DOCUMENTS[name].scenario) as node:
        text = json.dumps(DOCUMENTS[name].collect(node, release.golden))
        if node.redis:
            text = text.replace(node.redis.url, "<redis>")
    for placeholder, path in (("<base>", node.dirs.base), ("<shm>", node.dirs.shm), ("<checkout>", node.checkout)):
        text = text.replace(str(path), placeholder)
    return json.loads(text)
