"""The dashboard's page in Chromium, on made-up runs."""

import math
import re
from contextlib import ExitStack, closing
from dataclasses import replace

import pytest

from isles.ops.dashboard.service import Dashboard
from isles.ops.monitor.event_text import describe_entry
from isles.ops.monitor.view import Health, History, LearnerView, Point, RegionView, RunView
from isles.proto.messages import Bill, RegionBill, RelayFacts, RelayInfo, Status, Telemetry, TimelineEntry, Totals
from support.page import open_page

pytestmark = pytest.mark.long

BEGAN, DAY = 1_700_000_000, 86_400
PLOTS = "return [...document.querySelectorAll('#loss-charts .plot')].map((plot) => plot._fullLayout?.{})"
FILLED = """return [...document.querySelectorAll('#loss-charts .plot')].map((plot) => {
  const [area, line] = ['.nsewdrag', '.js-line'].map((part) => plot.querySelector(part)?.getBoundingClientRect());
  return line ? (Math.min(line.bottom, area.bottom) - Math.max(line.top, area.top)) / area.height : 0;
})"""
FILLED_WIDTH = """return [...document.querySelectorAll('#loss-charts .plot')].map(({ data, _fullLayout }) => {
  const { xaxis, yaxis } = _fullLayout, first = data[0].x[data[0].y.findIndex((y) => y <= yaxis.range[1])];
  return 1 - xaxis.c2p(xaxis.d2c(first)) / xaxis._length;
})"""
LOSSES = [9.0, 6.0, *(3 - at / 100 for at in range(98))]


@pytest.fixture(scope="module")
def page():
    with open_page() as page:
        yield page


def change(page, view):
    page.view = replace(view, revision=page.view.revision + 1, store=f"{page.view.store}+")


@pytest.fixture
def show(page):
    def open_view(view, size=(1280, 900)):
        page.view = view
        page.resize(*size)
        page.browser.get(stack.enter_context(closing(Dashboard(lambda: page.view, port=0))).url)
        page.find("#loss-charts :is(.js-line, .point)")
        return page

    with ExitStack() as stack:
        yield open_view
        errors = [one for one in page.browser.get_log("browser") if one["level"] == "SEVERE"]
        page.browser.get("about:blank")
        assert errors == []


def curve_of(values, step_seconds):
    return tuple(Point(BEGAN + step_seconds * at, 1000 * at, value) for at, value in enumerate(values))


def events_of(*rows):
    return tuple(
        describe_entry(TimelineEntry(seq=seq, unix=BEGAN + seconds, level=level, event=event, fields=fields))
        for seq, (seconds, level, event, fields) in enumerate(rows, 1)
    )


def joined(seconds, name, role="worker", **fields):
    return seconds, "info", "client.joined", {"role": role, "id": name, **fields}


def view_of(losses):
    curve = curve_of(losses, 10)
    events = events_of(
        joined(-5, "us-1"),  # before the first point
        joined(280, "<b>eu-1"),
        joined(300, "relay-eu", "relay"),
        (400, "warning", "learner.silent", {"learner": "us-1"}),  # only a late heartbeat
        (401, "info", "learner.returned", {"learner": "us-1"}),
        (600, "warning", "learner.silent", {"learner": "us-1"}),
        (610, "warning", "learner.expired", {"learner": "us-1"}),
    )
    regions = (
        RegionView("eu", (LearnerView("worker-eu-1", "eu", "training", host="3f2a9c01b7de"),)),
        RegionView("us", (LearnerView("worker-us-1", "us", "left", host="gpu-node-17.cluster.example.org"),)),
    )
    history = History(train_loss=curve, learners=curve)
    return RunView("here", Health("healthy", ""), 1, True, "demo", history=history, events=events, regions=regions)


def week_of_a_fleet():
    """Two regions on several hosts, one behind a relay. One worker was restarted, and one was lost with the broker."""

    def learner(name, state, host, share):
        speed = 5000.0 * (state == "training")
        return LearnerView(name, name[:2], state, host=host, merged_share=share, tokens_per_second=speed, loss=1.6)

    facts = RelayFacts(region="eu", round_trip_seconds=0.085)
    eu = learner("eu-0", "training", "paris-1", 0.4), learner("eu-1", "gone", "paris-2", 0.1)
    regions = (
        RegionView("eu", eu, (RelayInfo(relay="relay-eu", is_live=True, last_seen_unix=BEGAN, facts=facts),)),
        RegionView("us", tuple(learner(f"us-{n}", "training", f"ohio-{n // 8}", 0.025) for n in range(20))),
    )
    events = events_of(
        *((second, "info", "outer.leased", {"outer": "outer", "fragments": "0"}) for second in range(150)),
        (2 * DAY, "warning", "learner.silent", {"learner": "us-9", "host": "ohio-1"}),
        (2 * DAY + 8, "warning", "learner.expired", {"learner": "us-9", "host": "ohio-1", "silent_seconds": 10}),
        joined(2 * DAY + 20, "us-9"),
        (5 * DAY, "warning", "broker.started", {}),
        joined(5 * DAY + 1, "eu-0", is_reconnect=True),
        (5 * DAY + 10, "warning", "learner.expired", {"learner": "eu-1", "host": "paris-2", "silent_seconds": 10}),
    )
    loss = curve_of((1.5 + 9 * (at + 1) ** -0.5 + math.sin(at) / 100 for at in range(1000)), 600)
    recall = {"validation_recall@20": curve_of((0.3 - 0.29 / (at + 1) for at in range(20)), 30_000)}
    history = History(train_loss=loss, learners=loss, evaluations=recall, metrics={"gradient_norm": loss})
    name = "recommender-" * 5
    return replace(view_of([]), name=name, unix=BEGAN + 7 * DAY, history=history, events=events, regions=regions)


def test_the_loss_comes_first_on_a_scale_that_hides_only_its_first_values(show):
    page = show(view_of(LOSSES))

    def await_top(low, high):
        page.until(PLOTS.format("yaxis.range"), lambda ranges: all(one and low <= one[1] < high for one in ranges))

    await_top(2.7, 2.9)
    page.find("#loss-charts .start", "hidden first values").click()
    await_top(9, 10)
    page.find("#loss-charts .start", "Hide first values").click()
    await_top(2.7, 2.9)

    page.find("#loss-charts .heading", "worker lost")
    page.until(PLOTS.format("annotations.map((one) => one.hovertext)"), [[], ["beu-1: joined", "us-1: lost"]].__eq__)
    page.find("#working", "in 1 region")

    change(page, view_of([*LOSSES[:9], 2.5, 8.0, *LOSSES[9:]]))  # a spike is never hidden
    await_top(9, 10)
    assert page.texts("#loss-charts .start") == []

    page.resize(390, 700)
    page.find('[data-learner="worker-eu-1"]', "3f2a9c01b7de")
    assert page.run("return document.querySelector('.plot').getBoundingClientRect().bottom") < 700


def test_the_visible_losses_fill_the_plot_however_high_the_first_ones_were(show):
    page = show(view_of([0.01 + 60 * math.exp(-at / 4) for at in range(100)]))
    page.find("#loss-charts .start")
    page.until(FILLED, lambda shares: min(shares) > 0.85)
    assert min(page.run(FILLED_WIDTH)) > 0.95
    for button in page.browser.find_elements("name", "log"):
        button.click()
    page.until(PLOTS.format("yaxis.type"), ["log", "log"].__eq__)
    assert all(0.85 < share < 1 for share in page.run(FILLED))


def test_a_week_of_a_fleet_shows_who_was_lost_and_where(show):
    from selenium.webdriver import Keys

    page = show(week_of_a_fleet())
    page.until(FILLED, lambda shares: min(shares) > 0.85)
    page.find("#learners", "relay relay-eu: 85 ms round trip")
    page.find("#validation-charts h2", "Validation recall@20")
    page.find("#loss", "validation recall@20 0.2855")
    assert page.texts("#loss-charts .key") == ["Training", "Training"]

    assert page.hover("#loss-charts .annotation-text-g", "✕▲") == ["us-9: lostus-9: joined"]
    assert page.run(PLOTS.format("annotations.at(-1)?.hovertext"))[1] == "broker: restarted<br>eu-1: lost"

    assert "lost paris-2" in page.find('[data-learner="eu-1"].warn').text
    page.find("#event-filter").send_keys("lost")
    assert [text.rpartition(" ")[2] for text in page.texts("#events .warn p")] == ["paris-2.", "ohio-1.", "ohio-1."]
    page.find("#event-filter").send_keys(Keys.BACKSPACE * 4)

    for selector, label, then in (
        ("[name=log]", "log", "[name=log][aria-pressed=true]"),
        ("#learners .more", "Show all 20", '[data-learner="us-19"]'),
        ("#events .more", "Show older events", "#events li:nth-child(156)"),
    ):
        page.find(selector, label).send_keys(Keys.ENTER)
        page.find(then)
        assert page.run("return document.activeElement.matches(arguments[0])", f"{selector}, #events")


def test_printing_draws_the_charts_that_are_off_screen(show):
    page, last = show(week_of_a_fleet()), "return document.querySelector('#metric-charts .plot').data?.[0].y.at(-1)"
    page.until(last, bool)
    change(page, replace(page.view, history=replace(page.view.history, metrics={"gradient_norm": curve_of([4, 7], 9)})))
    page.find("#metric-charts .heading", "7.000")
    assert page.run(last) != 7
    page.browser.print_page()
    assert page.run(last) == 7


def test_a_phone_shows_the_shares_of_a_finished_run(show):
    page = show(week_of_a_fleet(), (390, 700))
    assert page.texts("#learners thead th") == ["Worker", "State", "Tokens/s", "Merged share"]
    for box in ("document.documentElement", "document.querySelector('#learners').parentNode"):
        assert page.run(f"return {box}.scrollWidth <= {box}.clientWidth"), box
    assert page.find("h1").size["height"] < 30
    assert page.find("[name=log]").size["height"] >= 36
    change(page, replace(page.view, health=Health("finished", "")))
    page.find("#verdict", "Finished")
    assert page.texts('[data-learner="eu-0"] .number') == ["40.0 %"]

    awkward = Point(BEGAN + 110, 10_500, 2.0), Point(BEGAN + 600, 19_000, 1.0)  # wide steps would give one label
    change(page, replace(view_of([]), history=History(train_loss=awkward)))
    page.until(PLOTS.format("xaxis.range[1]"), lambda ends: ends[0] == 19_000)
    assert len(page.texts("#loss-charts .card:first-child .xtick")) >= 2


def test_an_ended_run_has_its_workers_in_order_and_the_traffic_of_its_bill(show):
    learners = tuple(LearnerView(f"us-{n}", "us", "left", last_seen_seconds=n % 3) for n in (10, 2, 1, 3))
    telemetry = Telemetry(bill=Bill(regions=(RegionBill(region="us", bytes_up=7000, bytes_down=9000),)))
    status = Status(run="demo", broker_incarnation="ab" * 8, uptime_seconds=0, progress=1, telemetry=telemetry)
    ended = {"health": Health("finished", ""), "regions": (RegionView("us", learners),), "status": status}
    page = show(replace(view_of(LOSSES), totals=Totals(bytes_up=5000), **ended))
    assert page.texts("#learners td:first-child") == ["us-1", "us-2", "us-3", "us-10"]
    assert page.texts("#bandwidth dd") == ["7 kB", "downloaded 9 kB"]
    change(page, view_of([]))
    page.find("#loss-charts .no-data", "learner.report(loss=loss)")


def test_only_the_values_above_the_scale_count_as_hidden(show):
    page = show(view_of([9.0, *(3 - at / 100 for at in range(99))]))
    button = page.find("#loss-charts .start")
    top = page.run(PLOTS.format("yaxis.range"))[0][1]
    assert button.text == f"Show {sum(point.value > top for point in page.view.history.train_loss)} hidden first values"


@pytest.mark.parametrize("tokens_merged", [0, 5000])
def test_a_single_validation_has_axes_around_its_value(show, tokens_merged):
    history = History(validation_loss=curve_of([0.25], 1))
    page = show(replace(view_of([]), history=history, totals=Totals(tokens_merged=tokens_merged)))
    page.until(PLOTS.format("yaxis.range"), lambda ranges: ranges == [pytest.approx([0.225, 0.275])] * 2)
    ticks = page.texts("#loss-charts .card:first-child .xtick")
    assert (ticks[0], ticks[-1]) == ("0", "5k" if tokens_merged else "0")


def test_a_pause_is_marked_and_all_counts_have_the_runs_unit(show):
    view = view_of(LOSSES)
    page = show(
        replace(view, token_unit="examples", history=replace(view.history, pauses=(Point(BEGAN + 800, 0, 25),)))
    )
    page.find("#loss-charts .heading", "rounds paused")
    page.until(PLOTS.format("annotations.at(-1)?.hovertext"), [None, "25 s: rounds paused"].__eq__)
    page.find("#merged", "examples merged")
    assert not re.search("token|learners", page.run("return document.body.innerText"), re.IGNORECASE)


def test_a_validation_that_is_not_finite_replaces_the_last_finite_one(show):
    page = show(replace(week_of_a_fleet(), not_finite=frozenset({"validation_loss", "validation_recall@20", "kl"})))
    page.find("#loss", "validation not finite")
    page.find("#validation-charts .heading", "recall@20not finite")
    page.find("#metric-charts .heading", "klnot finite")
