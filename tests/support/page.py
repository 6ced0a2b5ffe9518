"""The dashboard's page in Chromium, and a script whose faults a test sets while the page watches."""

from contextlib import contextmanager, suppress
from itertools import takewhile
from pathlib import Path

import pytest

from support.wait import until

ERROR = "ValueError: shard <b>7</b> is empty"
SCRIPT = """
import pathlib, sys, threading

def fault(crash):
    text = pathlib.Path(sys.argv[1]).read_text()
    if text in ("crash", crash):
        raise ValueError("shard <b>7</b> is empty")
    threading.Event().wait(0.1)
    return text

while fault("crash") == "load":
    pass
import torch, isles
model = torch.nn.Linear(4, 4)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
with isles.Learner(model, optimizer) as learner:
    while (text := fault("crash in a step")) != "return":
        model(torch.randn(8, 4)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        learner.step(tokens=8, metrics=dict.fromkeys(("loss", "reward"), float("nan") if text == "nan" else 2.5))
"""
"""Its argument is a file, which may hold `load`, `nan`, `crash`, `crash in a step` or `return`."""
SCRIPT_FLAGS = ("--tokens=1B", "--sync.interval-steps=4", "--sync.num-fragments=1")
RECORD_VERDICTS = """window.verdicts = [];
const verdict = document.querySelector('#verdict'), note = () => verdicts.push(verdict.textContent);
new MutationObserver(note).observe(verdict, {childList: true, subtree: true, characterData: true});
note();"""
CENTRE = """const parts = [...document.querySelectorAll(arguments[0])];
const box = parts.find((part) => part.textContent.includes(arguments[1]))?.getBoundingClientRect();
return box && { x: box.x + box.width / 2, y: box.y + box.height / 2 };"""
LABELS = "return [...document.querySelectorAll('.hovertext')].map((label) => label.textContent)"


class Page:
    def __init__(self, browser, wait_for):
        self.browser, self._wait_for = browser, wait_for
        self.run = browser.execute_script

    def open(self, link):
        self.browser.get(link)
        self.find("#verdict")
        self.run(RECORD_VERDICTS)

    @property
    def verdicts(self):
        """All verdicts that the page has shown since `open`."""
        return self.run("return verdicts")

    def find_calm_start(self):
        """Wait until the run is healthy, and assert that the page has shown no alarm before."""
        self.until("return verdicts", lambda verdicts: "Healthy" in verdicts)
        assert {"Broker unreachable", "Not advancing"}.isdisjoint(takewhile("Healthy".__ne__, self.verdicts))

    def find(self, selector, text=""):
        return self._wait_for(self.browser, selector, text)

    def texts(self, selector):
        from selenium.common.exceptions import StaleElementReferenceException

        while True:
            with suppress(StaleElementReferenceException):  # the page has drawn itself again meanwhile
                return [one.text for one in self.browser.find_elements("css selector", selector) if one.is_displayed()]

    def hover(self, selector, text):
        """Point at a part of a chart until labels appear, and return them. Each drawing replaces the part."""

        def point():
            if centre := self.run(CENTRE, selector, text):
                self.browser.execute_cdp_cmd("Input.dispatchMouseEvent", {"type": "mouseMoved", **centre})
            return self.run(LABELS)

        return until(point, "a label under the pointer")

    def resize(self, width, height):
        size = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": width < 640}
        self.browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", size)

    def until(self, script, check):
        until(lambda: check(self.run(script)), "the page", details=lambda: str(self.run(script)))

    def find_failure(self):
        """Wait until the page shows the crash of `SCRIPT`, as text."""
        self.find("#verdict", "Failed")
        self.find("#summary, #findings", ERROR)
        self.find("#events .bad", ERROR)


@contextmanager
def open_page():
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(Path(__file__).resolve().parents[2])
        from benchmarks.measure.browser import open_browser, wait_for
    with open_browser() as browser:
        yield Page(browser, wait_for)
