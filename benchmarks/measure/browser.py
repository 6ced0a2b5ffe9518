"""Drive headless Chromium, for the dashboard's benchmark and tests."""

import os
import shutil
from typing import Any, Final

from selenium import webdriver
from selenium.common.exceptions import JavascriptException, TimeoutException
from selenium.webdriver.support.wait import WebDriverWait

FLAGS: Final = (
    "--headless",
    "--disable-gpu",
    "--disable-dev-shm-usage",
    "--disable-background-networking",
    "--disable-component-update",
    "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",  # the page must work without the internet
    "--window-size=1280,1000",
)
WAIT_SECONDS: Final = 120.0


def open_browser() -> webdriver.Chrome:
    """Start the Chromium on PATH. Use the result as a context manager."""
    chromium, driver = shutil.which("chromium"), shutil.which("chromedriver")
    if chromium is None or driver is None:
        raise FileNotFoundError("chromium or chromedriver is not on PATH. Install chromium and chromium-driver.")
    options = webdriver.ChromeOptions()
    options.binary_location = chromium
    options.set_capability("goog:loggingPrefs", {"browser": "ALL"})
    for flag in (*FLAGS, *(["--no-sandbox"] if os.geteuid() == 0 else [])):
        options.add_argument(flag)
    return webdriver.Chrome(options=options, service=webdriver.ChromeService(driver))


def wait_for(browser: webdriver.Chrome, selector: str, text: str = "", *, every_seconds: float = 0.25) -> Any:
    """Return the first rendered element that matches the CSS selector and contains the text, once there is one."""
    script = (
        "return [...document.querySelectorAll(arguments[0])]"
        ".find((one) => one.checkVisibility() && one.textContent.includes(arguments[1]))"
    )
    wait = WebDriverWait(browser, WAIT_SECONDS, every_seconds, [JavascriptException])  # raised during navigation
    try:
        return wait.until(lambda _: browser.execute_script(script, selector, text))
    except TimeoutException:
        page = browser.execute_script("return document.body.innerText")
        raise TimeoutError(f"No {selector} with {text!r} appeared. The page reads:\n{page}") from None
