"""The alert rules, the dashboard and their documentation, checked with promtool and a real Prometheus."""

import contextlib
import json
import re

import numpy as np
import pytest
import yaml

from baft_client.arrays import attach_arrays
from baftd.daemon.http.metrics import METRICS
from baftd.daemon.runtime.activity import JOB_STATES, SKIP_REASONS
from baftd.daemon.status.tracker import PROBLEM_KINDS
from scripts.harness.cluster import Cluster
from scripts.harness.daemon import ROOT, Daemon, wait_until
from scripts.harness.numpy_trainer import TrainerProcess
from tests.support.prometheus import MONITORING, TIMEOUT, prometheus, promtool, scrape_until

PAGE = (ROOT / "docs" / "metrics.md").read_text()
RULES = (MONITORING / "alerts.yml").read_text()
ALERTS = [rule for group in yaml.safe_load(RULES)["groups"] for rule in group["rules"]]
PANELS = json.loads((MONITORING / "grafana-dashboard.json").read_text())["panels"]
QUERIES = [target["expr"] for panel in PANELS for target in panel.get("targets", ())]


def test_the_page_lists_every_metric():
    def row(spec):
        return f"| `{spec.name}` | {spec.kind} | {', '.join(f'`{label}`' for label in spec.labels)} | {spec.help} |"

    assert [line for line in PAGE.splitlines() if line.startswith("| `baftd_")] == [row(spec) for spec in METRICS]
    assert [value for value in (*JOB_STATES, *PROBLEM_KINDS, *SKIP_REASONS) if f"`{value}`" not in PAGE] == []


def test_every_alert_has_an_action_and_a_test_case():
    sections = dict(re.findall(r"^### (Baftd\w+)\n(.*?)(?=^#|\Z)", PAGE, re.MULTILINE | re.DOTALL))
    assert list(sections) == [alert["alert"] for alert in ALERTS]
    cases = (MONITORING / "alerts_test.yml").read_text()
    for alert in ALERTS:
        name = alert["alert"]
        assert re.search(r"^\*\*Action:\*\* \S", sections[name], re.MULTILINE), name
        assert alert["annotations"]["runbook_url"] == f"docs/metrics.md#{name.lower()}"
        assert f'alertname="{name}"' in cases


def test_queries_use_only_exported_metrics():
    exported = {spec.name for spec in METRICS}
    text = " ".join([*QUERIES, *(alert["expr"] for alert in ALERTS)])
    assert {re.sub(r"_(bucket|sum|count)$", "", name) for name in re.findall(r"baftd_\w+", text)} <= exported


@pytest.mark.slow
def test_promtool_accepts_the_configuration_and_the_rules():
    promtool("check", "config", MONITORING / "prometheus.yml")
    promtool("check", "rules", "--lint-fatal", MONITORING / "alerts.yml")
    promtool("test", "rules", MONITORING / "alerts_test.yml")


def assert_dashboard_has_data(server, *, absent=()):
    """Wait until every dashboard query returns a series, or merely evaluates if it uses an `absent` metric."""
    variables = {"$training_job": ".+", "$instance": ".+", "$__rate_interval": "1m"}
    pending = [re.sub(r"\$\w+", lambda found: variables[found[0]], query) for query in QUERIES]
    pending = [query.removesuffix(" > 0") for query in pending]  # these hide idle series

    def is_complete():
        pending[:] = [
            query for query in pending if not server.query(query) and not any(name in query for name in absent)
        ]
        return not pending

    wait_until(is_complete, lambda: f"data for {pending}", timeout=TIMEOUT, pause=0.5)
    rules = [rule for group in server.api("rules")["groups"] for rule in group["rules"]]
    assert [rule["lastError"] for rule in rules if rule["health"] == "err"] == []


@pytest.mark.slow
def test_only_jobs_that_stop_committing_fire_an_alert(run_dirs, node_zygote, tmp_path):
    """Run the shipped rules with the job alerts' 10 min shortened to 6 s, and their 5 min to 3 s."""
    rules = RULES.replace("> 600 +", "> 6 +")
    for alert, shipped, scaled in (("BaftdJobNotCommitting", "5m", "3s"), ("BaftdJobDown", "10m", "6s")):
        rules, count = re.subn(
            rf"(alert: {alert}\n.*?for: ){shipped}\n", rf"\g<1>{scaled}\n", rules, count=1, flags=re.DOTALL
        )
        assert count == 1
    settings = {"http_listen": "127.0.0.1:0", "durable_dir": str(run_dirs.durable), "durable_every": "5 steps"}
    with contextlib.ExitStack() as stack:
        daemon = stack.enter_context(Daemon(run_dirs, zygote=node_zygote, **settings))
        server = stack.enter_context(prometheus(tmp_path, [daemon], rules))

        def start(job, **options):
            options = {"steps": 10**6, "pause": 0.05, **options}
            return stack.enter_context(TrainerProcess(run_dirs, zygote=node_zygote, job=job, **options))

        def attach(job):
            ckpt = attach_arrays(job, {"weight": np.zeros(8)}, settings=run_dirs.settings())
            stack.callback(ckpt.close)
            ckpt.resume()
            return ckpt

        # The jobs that must not alert start first, so their alerts would be firing by the time that the others do.
        stack.enter_context(attach("paused").session.paused())
        start("healthy")
        assert start("finished", steps=3).wait() == 0
        preempted = start("preempted", wait_at=3)
        preempted.wait_for("waiting")
        preempted.process.terminate()
        preempted.wait()
        start("hung", stuck_at=5)
        start("crashed", kill={"step": 5})
        skipping, step = attach("never"), iter(range(1, 10**6))

        def have_fired():
            skipping.session.skip(next(step), "this job trains without ever taking a snapshot")
            return server.firing() == expected

        # The crashed job fires both: the 5 min of downtime that count as waiting exceed the shortened threshold.
        expected = {
            ("BaftdJobDown", "crashed"),
            *(("BaftdJobNotCommitting", job) for job in ("hung", "never", "crashed")),
        }
        wait_until(have_fired, lambda: f"alerts; firing: {server.firing()}", timeout=TIMEOUT, pause=0.2)
        promtool("check", "metrics", stdin=scrape_until(daemon, lambda metrics: True).text)
        assert_dashboard_has_data(server, absent=("cluster_nodes", "peer_transfer", "overhead_budget"))


@pytest.mark.full
def test_the_dashboard_has_data_for_a_cluster(node_zygote, tmp_path):
    settings = {"http_listen": "127.0.0.1:0", "interval": "auto", "durable_every": "2 s"}
    with Cluster(2, zygote=node_zygote, **settings) as cluster:
        daemons = [node.daemon for node in cluster.nodes.values()]
        with prometheus(tmp_path, daemons, RULES) as server:
            cluster.launch(["node-a", "node-b"], steps=10**6, pause=0.05)
            assert_dashboard_has_data(server)
            for daemon in daemons:
                metrics = scrape_until(daemon, lambda metrics: metrics.value("job_commits_total", tier="peer"))
                promtool("check", "metrics", stdin=metrics.text)
            assert server.firing() == set()
