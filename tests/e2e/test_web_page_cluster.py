"""The web page of a pipeline job on two of three nodes, whose durable tier is an object store."""

import pytest

from scripts.harness.cluster import Cluster
from scripts.harness.daemon import wait_until
from tests.support.browser import open_browser
from tests.support.pipeline_job import pipeline_job

pytestmark = [pytest.mark.full, pytest.mark.timeout(500)]

IS_CUT = "return [...document.querySelectorAll('html, .scroll, .tile')].some((e) => e.scrollWidth > e.clientWidth)"


def test_every_node_shows_the_step_that_the_next_attempt_resumes_from(zygote, node_zygote, object_server, tmp_path):
    store = {"durable_url": object_server.fresh_url(), "durable_endpoint": object_server.endpoint}
    settings = {"http_listen": "127.0.0.1:0", "durable_every": "10 steps", "node_lease": "8 s", **store}
    with open_browser() as browser, Cluster(3, zygote=node_zygote, **settings) as cluster:
        first, second, idle = (node.daemon for node in cluster.nodes.values())

        def open_page(daemon):
            browser.driver.get(daemon.status().http_url)

        def check_layout(name):
            for width, height in ((390, 3000), (1280, 1900)):
                browser.emulate(width=width, height=height)
                wait_until(lambda: not browser.evaluate(IS_CUT), f"{name} fits into {width} pixels", pause=0.2)
                browser.screenshot(tmp_path / f"{name}-{width}.png")

        with pipeline_job(zygote, [first, second], attempt=1) as ranks:
            for name, daemon in (("idle", idle), ("member", first)):
                open_page(daemon)
                browser.wait_for_match("#tiles", "Peer checkpoint Step .* Durable checkpoint Step", timeout=180)
                browser.wait_for_text("#checkpoints", "Durable")
                check_layout(name)
            browser.wait_for_text("#timeline-note", "Step")
            assert store["durable_url"] in browser.text("#daemon")
            ranks[1].kill()
            cluster["node-b"].die()
        browser.wait_for_text("#nodes", "Lost")
        step = browser.wait_for_match("#job-issues", r"a restart resumes from step (\d+)")[1]
        browser.wait_for_match("#tiles", rf"A restart resumes from Step {step}\b")
        assert f"a restart resumes from step {step} " in " ".join(cluster["node-a"].baftd("status").output.split())
        check_layout("lost")
        open_page(idle)
        browser.wait_for_match("#tiles", rf"A restart resumes from Step {step}\b")
        check_layout("lost-idle")

        with pipeline_job(zygote, [first, idle], attempt=2):
            browser.wait_for_match("#tiles", rf"Durable checkpoint Step .* Restarts 1 Resumed step {step}\b")
            browser.wait_for_match("#tiles", r"Goodput \d?\d\.\d% .* lost to restarts")
            browser.wait_for_text("#timeline-note", "Step")
            check_layout("replaced")
        assert browser.errors() == []
        assert [daemon.status().counters["internal_errors"] for daemon in (first, idle)] == [0, 0]
