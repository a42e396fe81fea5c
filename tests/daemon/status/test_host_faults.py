"""A fault in a daemon's table reaches every place in which an operator looks."""

from __future__ import annotations

import contextlib
import json
import logging
import threading

import numpy as np

from baft_client.arrays import attach_arrays
from baftd.daemon.runtime.faults import DEPENDENCIES
from baftd.daemon.service import ServiceHooks
from baftd.wire.messages import HostFault
from scripts.harness.daemon import RunDirs, wait_until
from tests.support.own_daemon import own_daemon
from tests.support.prometheus import Scrape, get


def inject(monkeypatch, service, *dependencies):
    """Make the daemon report these faults, whatever its watcher finds."""
    faults = [HostFault(name, "hung", f"The {name} <b>broke</b>.", f"Repair {name}.") for name in dependencies]
    monkeypatch.setattr(service.context.faults, "current", lambda: faults)
    return faults


def words(text):
    return " ".join(text.split())


def overview(service):
    return json.loads(get(f"{service.http.url}api/overview")[1])


def issues(service):
    return " ".join(issue["text"] for issue in overview(service)["daemon"]["issues"])


def test_faults_are_shown_everywhere_until_they_end(run_dirs, cli, monkeypatch, caplog):
    caplog.set_level(logging.WARNING, "baftd.client")
    with own_daemon(run_dirs.settings(http_listen="127.0.0.1:0"), ServiceHooks()) as (service, _):
        assert cli("status")[0] == 0
        faults = inject(monkeypatch, service, *DEPENDENCIES)
        for flags in ((), ("--job", "gpt")):
            code, out, _ = cli("status", *flags)
            assert (code, out.startswith("degraded: host fault on ")) == (5, True)
        with attach_arrays("gpt", {"w": np.zeros(8)}, settings=run_dirs.settings(), strict=True) as ckpt:
            ckpt.resume()
            wait_until(lambda: all(f"host_{name}" in caplog.text for name in DEPENDENCIES), "warnings without a step")
            for _ in range(2):
                ckpt.step()
                ckpt.save(durable=False)
            code, out, _ = cli("status")
            assert (code, "healthy" in out) == (5, False)
            code, report = cli.json("doctor")
            failures = [(one["text"], one["advice"]) for one in report["findings"] if one["state"] == "fail"]
            assert (code, failures) == (5, [(fault.message, fault.hint) for fault in faults])
            metrics, page = Scrape(service.http.url), issues(service)
            for fault in faults:
                text = f"{fault.message} {fault.hint}"
                assert (words(out).count(text), page.count(text), text in caplog.text) == (1, 1, True)
                assert metrics.value("host_fault", dependency=fault.dependency, kind="hung") == 1
                assert metrics.value("host_fault", dependency=fault.dependency, kind="full") == 0
            assert not any(one.value for one in metrics.samples if one.name == "baftd_job_problem")
            assert overview(service)["jobs"][0]["health"] == "degraded"

            inject(monkeypatch, service)
            code, out, _ = cli("status")
            assert (code, "healthy" in out) == (0, True)


def test_another_nodes_fault_is_named(run_dirs, cli, redis_server, monkeypatch):
    with contextlib.closing(RunDirs()) as other:
        here = run_dirs.settings(redis=redis_server.url, node="a", http_listen="127.0.0.1:0")
        there = other.settings(redis=redis_server.url, node="b")
        with own_daemon(here, ServiceHooks()) as (service, _), own_daemon(there, ServiceHooks()) as (peer, _):
            wait_until(lambda: "2 alive" in cli("status")[1], "both nodes")
            inject(monkeypatch, peer, "durable")
            text = "host fault on b: The durable <b>broke</b>. Repair durable."
            code, out, _ = cli("status")
            assert (code, words(out).startswith(f"degraded: {text}")) == (5, True)
            assert ("durable on b", "fail") in [
                (one["name"], one["state"]) for one in cli.json("doctor")[1]["findings"]
            ]
            wait_until(lambda: text.lower() in issues(service).lower(), "the page names the fault")

            with blocked(peer):
                assert "no answer from b: faults and ranks there are unknown" in cli("status")[1]


@contextlib.contextmanager
def blocked(service):
    """Block a daemon's event loop."""
    release = threading.Event()
    service.context.call_in_loop(release.wait, 60)
    try:
        yield
    finally:
        release.set()
