"""Scraping of a daemon, and a real Prometheus server that runs the shipped configuration."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import yaml
from prometheus_client.parser import text_string_to_metric_families

from scripts.harness.daemon import ROOT, Daemon, wait_until
from scripts.harness.redis_server import free_port

MONITORING = ROOT / "scripts" / "deploy" / "monitoring"
TIMEOUT = 60.0
_OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def get(url: str, **headers: str) -> tuple[int, str]:
    """Return the status and body of a GET request."""
    try:
        response = _OPENER.open(urllib.request.Request(url, headers=headers), timeout=TIMEOUT)
    except urllib.error.HTTPError as error:
        response = error
    with response:
        return response.status, response.read().decode()


class Scrape:
    """The metrics of a daemon at one moment."""

    def __init__(self, url: str) -> None:
        status, self.text = get(f"{url}metrics")
        assert status == 200, self.text
        self.samples = [sample for family in text_string_to_metric_families(self.text) for sample in family.samples]

    def value(self, name: str, **labels: str) -> float | None:
        """Return the value of the only sample of baftd_`name` with these labels, or None if there is none."""
        found = [one for one in self.samples if one.name == f"baftd_{name}" and labels.items() <= one.labels.items()]
        assert len(found) <= 1, found
        return found[0].value if found else None

    def state(self, job: str) -> str | None:
        """Return the state of a job."""
        active = [one.labels for one in self.samples if one.name == "baftd_job_state" and one.value]
        return next((labels["state"] for labels in active if labels["training_job"] == job), None)


def scrape_until(daemon: Daemon, condition: Callable[[Scrape], object]) -> Scrape:
    """Return the first scrape that satisfies `condition`."""
    url = daemon.status().http_url
    scrapes: list[Scrape] = []

    def is_satisfied() -> bool:
        scrapes[:] = [Scrape(url)]
        return bool(condition(scrapes[0]))

    wait_until(is_satisfied, lambda: f"a condition on\n{scrapes[0].text}", timeout=TIMEOUT, pause=0.1)
    return scrapes[0]


def program(name: str) -> str:
    """Return the path of `prometheus` or `promtool`. Skip the test if it is missing, except as root in CI."""
    found = shutil.which(name, path=f"{sys.prefix}/tools/prometheus/usr/bin") or shutil.which(name)
    if found is None:
        missing = pytest.fail if os.environ.get("CI") and os.geteuid() == 0 else pytest.skip
        missing(f"{name} was not found: run scripts/test.sh --prepare as root")
    return found


def promtool(*arguments: str | Path, stdin: str = "") -> None:
    """Run promtool, and fail with its output if it reports anything wrong."""
    command = [program("promtool"), *map(str, arguments)]
    result = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    assert result.returncode == 0, result.stdout + result.stderr


class Prometheus:
    """A client of a Prometheus server."""

    def __init__(self, url: str) -> None:
        self.url = url

    def api(self, path: str, **parameters: str) -> Any:
        """Return the data of an API response."""
        status, body = get(f"{self.url}/api/v1/{path}?{urllib.parse.urlencode(parameters)}")
        assert status == 200, (parameters, body)
        return json.loads(body)["data"]

    def query(self, expression: str) -> list[dict[str, Any]]:
        """Return the series of an instant query."""
        return self.api("query", query=expression)["result"]

    def firing(self) -> set[tuple[str, str]]:
        """Return (alert, training job) for every alert that is firing."""
        series = self.query('ALERTS{alertstate="firing"}')
        return {(one["metric"]["alertname"], one["metric"].get("training_job", "")) for one in series}


@contextmanager
def prometheus(directory: Path, daemons: Sequence[Daemon], rules: str) -> Iterator[Prometheus]:
    """Run Prometheus on loopback with the example configuration, scraping `daemons` twice per second."""
    config = yaml.safe_load((MONITORING / "prometheus.yml").read_text())
    config["global"] = {"scrape_interval": "500ms", "evaluation_interval": "500ms"}
    targets = [urllib.parse.urlsplit(daemon.status().http_url).netloc for daemon in daemons]
    config["scrape_configs"][0]["static_configs"] = [{"targets": targets}]
    (directory / "prometheus.yml").write_text(yaml.safe_dump(config))
    (directory / "alerts.yml").write_text(rules)
    address, log = f"127.0.0.1:{free_port()}", directory / "prometheus.log"
    command = [
        program("prometheus"),
        f"--config.file={directory}/prometheus.yml",
        f"--storage.tsdb.path={directory}/data",
        f"--web.listen-address={address}",
    ]
    with log.open("wb") as output:
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output)

    def is_ready() -> bool:
        assert process.poll() is None, log.read_text()
        try:
            return get(f"http://{address}/-/ready")[0] == 200
        except OSError:  # not listening yet
            return False

    try:
        wait_until(is_ready, log.read_text, timeout=TIMEOUT)
        yield Prometheus(f"http://{address}")
    finally:
        process.kill()
        process.wait(TIMEOUT)
