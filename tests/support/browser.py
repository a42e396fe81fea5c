"""Headless Chromium, for tests of the web page."""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from scripts.harness.daemon import wait_until

__all__ = ["Browser", "open_browser"]

_FLAGS = (
    "--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking",
    "--disable-component-update", "--disable-sync", "--disable-dev-shm-usage", "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
)  # fmt: skip


class Browser:
    """One browser tab."""

    def __init__(self, driver: Any) -> None:
        self.driver = driver

    def evaluate(self, script: str, *arguments: object) -> Any:
        """Run the body of a JavaScript function in the page and return its result."""
        return self.driver.execute_script(script, *arguments)

    def text(self, selector: str) -> str:
        """Return the text of the first element that matches, or "" if it is missing or hidden."""
        script = "const one = document.querySelector(arguments[0]); return one?.checkVisibility() ? one.innerText : ''"
        return str(self.evaluate(script, selector))

    def wait_for_text(self, selector: str, text: str, *, timeout: float = 60.0) -> None:
        """Wait until an element shows `text`."""
        wait_until(
            lambda: text in self.text(selector),
            lambda: f"{text!r} in {selector}; the page shows:\n{self.text('body')}\n{self.errors()}",
            timeout=timeout,
            pause=0.1,
        )

    def wait_for_match(self, selector: str, pattern: str, *, timeout: float = 60.0) -> re.Match[str]:
        """Wait until an element's text, with single spaces for all whitespace, matches `pattern`."""
        found: list[re.Match[str]] = []

        def text() -> str:
            return " ".join(self.text(selector).split())

        def matches() -> bool:
            found.extend(re.finditer(pattern, text()))
            return bool(found)

        wait_until(matches, lambda: f"{pattern!r} in {text()!r}; {self.errors()}", timeout=timeout, pause=0.2)
        return found[0]

    def click(self, selector: str) -> None:
        """Click the first element that matches."""
        self.driver.find_element("css selector", selector).click()

    def emulate(self, *, width: int, height: int = 900, dark: bool = False) -> None:
        """Set the size of the viewport and the preferred color scheme."""
        size = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": False}
        self.driver.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", size)
        scheme = {"name": "prefers-color-scheme", "value": "dark" if dark else "light"}
        self.driver.execute_cdp_cmd("Emulation.setEmulatedMedia", {"features": [scheme]})

    def screenshot(self, path: Path) -> None:
        """Save the viewport as a PNG file."""
        path.write_bytes(self.driver.get_screenshot_as_png())

    def errors(self) -> list[str]:
        """Return the script errors and policy violations since the last call. Failed requests are not included."""
        return [entry["message"] for entry in self.driver.get_log("browser") if entry["source"] != "network"]


@contextlib.contextmanager
def open_browser() -> Iterator[Browser]:
    """Start Chromium. Skip the test if it is missing, or fail it in CI, where root installs it."""
    chromium, chromedriver = shutil.which("chromium") or shutil.which("chromium-browser"), shutil.which("chromedriver")
    is_root = os.geteuid() == 0
    if chromium is None or chromedriver is None:
        missing = pytest.fail if os.environ.get("CI") and is_root else pytest.skip
        missing("Chromium was not found; as root: apt-get install chromium chromium-driver")
    from selenium import webdriver

    with tempfile.TemporaryDirectory(prefix="baftd-browser-", ignore_cleanup_errors=True) as directory:
        options = webdriver.ChromeOptions()
        options.binary_location = chromium
        options.set_capability("goog:loggingPrefs", {"browser": "SEVERE"})
        for flag in (*_FLAGS, f"--user-data-dir={directory}/profile", *(["--no-sandbox"] if is_root else [])):
            options.add_argument(flag)
        # With an explicit driver, Selenium downloads nothing.
        service = webdriver.ChromeService(chromedriver, env={**os.environ, "HOME": directory, "TMPDIR": directory})
        with webdriver.Chrome(options, service) as driver:
            driver.set_page_load_timeout(60)
            yield Browser(driver)
