"""The scale and the marks of the dashboard's charts, in Chromium, on a made-up history."""

from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from isles.ops.dashboard.service import Dashboard
from isles.ops.monitor.view import Health, History, LearnerView, Point, RegionView, RunView, TimelineEvent
from support.wait import until

pytestmark = pytest.mark.long

BEGAN = 1_700_000_000
PLOTS = "return [...document.querySelectorAll('#loss-charts .plot')].map((plot) => plot._fullLayout?.{})"


def view_of(losses):
    curve = tuple(Point(BEGAN + 10 * at, 1000 * at, loss) for at, loss in enumerate(losses))
    events = tuple(
        TimelineEvent(seq, BEGAN + seconds, "info", event, learner=learner)
        for seq, (seconds, event, learner) in enumerate(
            [
                (-5, "client.joined", "us-1"),  # before the first point
                (200, "client.joined", "<b>eu-1"),
                (300, "client.joined", ""),  # a relay
                (600, "learner.silent", "us-1"),
            ],
            1,
        )
    )
    regions = (
        RegionView("eu", (LearnerView("worker-eu-1", "eu", "training", host="3f2a9c01b7de"),)),
        RegionView("us", (LearnerView("worker-us-1", "us", "left", host="gpu-node-17.cluster.example.org"),)),
    )
    history = History(train_loss=curve, learners=curve)
    return RunView("here", Health("healthy", ""), 1, True, "demo", history=history, events=events, regions=regions)


def test_the_loss_comes_first_on_a_scale_that_hides_only_its_first_values(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).resolve().parents[2])
    from benchmarks.measure.browser import open_browser, wait_for

    losses = [9.0, 6.0, *(3 - at / 100 for at in range(98))]
    views = [view_of(losses)]

    def await_top(low, high):
        def tops():
            return [one[1] if one else -1 for one in browser.execute_script(PLOTS.format("yaxis.range"))]

        until(lambda: all(low <= top < high for top in tops()), "the scale", details=lambda: str(tops()))

    with closing(Dashboard(lambda: views[-1], port=0)) as server, open_browser() as browser:
        browser.get(server.url)
        wait_for(browser, "#loss-charts .js-line")
        await_top(2.7, 2.9)
        wait_for(browser, "#loss-charts .start", "hidden first values").click()
        await_top(9, 10)
        wait_for(browser, "#loss-charts .start", "Hide first values").click()
        await_top(2.7, 2.9)

        wait_for(browser, "#loss-charts .heading", "worker lost")
        wait_for(browser, "#loss-charts .annotation")
        marks = browser.execute_script(PLOTS.format("annotations.map((one) => one.hovertext)"))
        assert marks == [[], ["beu-1: joined", "us-1: lost"]]
        wait_for(browser, "#working", "in 1 region")

        views.append(
            replace(view_of([*losses[:9], 2.5, 8.0, *losses[9:]]), revision=2, store="another")
        )  # a spike is never hidden
        await_top(9, 10)
        assert browser.find_elements("css selector", "#loss-charts .start") == []

        phone = {"width": 390, "height": 700, "deviceScaleFactor": 1, "mobile": True}
        browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", phone)
        wait_for(browser, '[data-learner="worker-eu-1"]', "3f2a9c01b7de")
        assert browser.execute_script("return document.querySelector('.plot').getBoundingClientRect().bottom") < 700
        for box in ("document.documentElement", "document.querySelector('#learners').parentNode"):
            assert browser.execute_script(f"return {box}.scrollWidth <= {box}.clientWidth"), box
        assert [one for one in browser.get_log("browser") if one["level"] == "SEVERE"] == []
