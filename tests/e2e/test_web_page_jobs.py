"""The web page's list of jobs in headless Chromium."""

import pytest

from scripts.harness.daemon import Daemon, wait_until
from scripts.harness.numpy_trainer import TrainerProcess
from scripts.harness.redis_server import free_port
from tests.support.browser import open_browser

pytestmark = pytest.mark.slow

HEALTHY, FAILING = "pangu-13b-pretraining-learning-rate-sweep-a", "pangu-13b-pretraining-learning-rate-sweep-b"
NAMES = "return [...document.querySelectorAll('#jobs a')].map((link) => link.innerText)"
IS_CUT = "return [...document.querySelectorAll('td.name, .scroll')].some((one) => one.scrollWidth > one.clientWidth)"


def test_a_failed_job_comes_first_and_the_focus_stays(run_dirs, node_zygote):
    with (
        open_browser() as browser,
        Daemon(run_dirs, zygote=node_zygote, http_listen=f"127.0.0.1:{free_port()}") as daemon,
        TrainerProcess(run_dirs, steps=10, job=HEALTHY, wait_at=3) as healthy,
    ):
        url = daemon.status().http_url
        browser.emulate(width=390)
        with TrainerProcess(run_dirs, steps=10, job=FAILING, wait_at=3) as failing:
            healthy.wait_for("waiting")
            failing.wait_for("waiting")
            browser.driver.get(f"{url}#job=missing")
            wait_until(lambda: browser.evaluate(NAMES) == [HEALTHY, FAILING], "both jobs are listed", pause=0.1)
            assert "missing" in browser.text("#unknown-job")
            assert browser.text("#job") == ""
            assert "attention" not in browser.driver.title
            browser.click("#jobs a")
            browser.wait_for_text("#job-head", HEALTHY)
            assert browser.text("#unknown-job") == ""
            failing.process.kill()
        wait_until(lambda: browser.evaluate(NAMES) == [FAILING, HEALTHY], "the failed job is first", pause=0.1)
        assert browser.driver.title.startswith("1 job needs attention")
        assert browser.evaluate("return document.activeElement.innerText") == HEALTHY
        assert not browser.evaluate(IS_CUT)
        assert browser.errors() == []
