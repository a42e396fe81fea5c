"""The web page in headless Chromium, while a PyTorch pipeline job and its daemon are killed and restarted."""

from __future__ import annotations

import re

import pytest

from scripts.harness.daemon import Daemon, RunDirs, wait_until
from scripts.harness.redis_server import free_port
from scripts.harness.zygote import Zygote
from tests.support.browser import Browser, open_browser
from tests.support.pipeline_job import pipeline_job

pytestmark = pytest.mark.slow

MARKUP = "<img id=injected src=x onerror=alert(1)>"
PAINTED = """
    const canvas = document.querySelector("canvas");
    const pixels = new Uint32Array(canvas.getContext("2d").getImageData(0, 0, canvas.width, canvas.height).data.buffer);
    const present = new Set(pixels);
    return arguments[0].filter((name) => {
        const channels = getComputedStyle(canvas).getPropertyValue(`--${name}`).match(/\\w\\w/g);
        return present.has(parseInt("ff" + channels.reverse().join(""), 16));
    });
"""
"""Returns those of the given colors that the timeline contains."""


def committed_step(daemon: Daemon) -> int:
    return daemon.status().jobs[0].committed.get("memory", 0)


def wait_for_progress(browser: Browser) -> None:
    """Wait until the timeline shows other steps than it does now."""
    before = browser.text("#timeline-note")
    wait_until(
        lambda: browser.text("#timeline-note") not in (before, ""), "the timeline advances", timeout=60, pause=0.1
    )


def check_timeline(browser: Browser) -> None:
    """Check that the timeline is drawn and live, and that dragging zooms in and pauses it."""
    from selenium.webdriver import ActionChains

    browser.wait_for_text("#timeline-note", "Step")

    def is_complete() -> bool:
        painted = set(browser.evaluate(PAINTED, ["forward", "backward", "bubble", "copy", "copy-outside"]))
        return {"forward", "backward", "bubble"} < painted

    wait_until(is_complete, "operations, bubbles and copies are drawn", timeout=60, pause=0.2)
    canvas = browser.driver.find_element("css selector", "canvas")
    ActionChains(browser.driver).drag_and_drop_by_offset(canvas, 200, 0).perform()
    browser.wait_for_text("#timeline-note", "zoom out")
    paused, head = browser.text("#timeline-note"), browser.text("#job-head")
    wait_until(lambda: browser.text("#job-head") != head, "the rest of the page stays live", timeout=60, pause=0.1)
    assert browser.text("#timeline-note") == paused
    browser.click("#timeline-pause")
    wait_for_progress(browser)


@pytest.mark.timeout(300)
def test_page_follows_a_pipeline_job_through_kills_and_a_daemon_restart(
    run_dirs: RunDirs, zygote: Zygote, node_zygote: Zygote
) -> None:
    durable = run_dirs.durable / MARKUP
    durable.mkdir()
    settings = {"http_listen": f"127.0.0.1:{free_port()}", "durable_dir": str(durable)}
    with open_browser() as browser, Daemon(run_dirs, zygote=node_zygote, **settings) as daemon:
        url = daemon.status().http_url
        browser.emulate(width=1280)
        browser.driver.get(url)
        browser.wait_for_text("#jobs", "No job has run")
        assert MARKUP in browser.text("#daemon")
        assert browser.evaluate("return document.getElementById('injected')") is None

        with pipeline_job(zygote, [daemon] * 2, attempt=1):
            browser.wait_for_text("#jobs", "Healthy")
            check_timeline(browser)
            browser.wait_for_text("#overhead", "Estimate")
            browser.wait_for_text("#tiles", "(assumed)")
            browser.wait_for_text("#checkpoints", "Memory")
            daemon.kill()
            browser.wait_for_text("#away", "The daemon is not responding")
            assert browser.text("#connection") == "Disconnected"
            daemon.start()
            browser.wait_for_text("#connection", "Live")
            assert browser.text("#away") == ""
            assert str(daemon.pid) in browser.text("#daemon")
            wait_for_progress(browser)
        browser.wait_for_text("#jobs", "Failed")

        with pipeline_job(zygote, [daemon] * 2, attempt=2):
            browser.wait_for_text("#events", "Resumed step")
            step = committed_step(daemon)
            wait_until(lambda: committed_step(daemon) > step + 2, "the second attempt trains", timeout=60)
        browser.wait_for_text("#jobs", "Failed")

        last = committed_step(daemon) + 5
        with pipeline_job(zygote, [daemon] * 2, attempt=3, steps=last) as ranks:
            assert [rank.wait(120) for rank in ranks] == [0, 0]
        browser.wait_for_text("#jobs", "Finished")

        assert daemon.terminate() == 0
        daemon.start()
        browser.emulate(width=390, dark=True)
        browser.driver.refresh()
        browser.wait_for_text("#jobs", "Finished")
        browser.wait_for_text("#checkpoints", "Durable")
        assert re.search(rf"Durable checkpoint\s+Step {last:,}\b.*Restarts\s+2\b", browser.text("#tiles"), re.DOTALL)
        events = re.findall(r"died at step|Resumed step [\d,]+ from memory|Started", browser.text("#events"))
        assert [event.split()[0] for event in events] == ["Resumed", "died", "Resumed", "died", "Started"]
        assert re.search(r"load \S+\ss, data \S+\ss, first step \S+\ss, redo ", browser.text("#events"))
        assert browser.evaluate("return document.documentElement.scrollWidth") <= 390
        resources = browser.evaluate("return performance.getEntriesByType('resource').map((one) => one.name)")
        assert all(resource.startswith(url) for resource in resources)
        assert browser.errors() == []
        assert daemon.status().counters["internal_errors"] == 0
