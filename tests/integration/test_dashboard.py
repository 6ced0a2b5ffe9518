"""`isles dashboard` with a real broker, outer and learners, read by Chromium, Prometheus and the sinks."""

import json
import os
import re
import struct
import subprocess
import sys
from contextlib import ExitStack, closing
from pathlib import Path
from string import Template
from urllib.error import HTTPError
from urllib.parse import urlencode
from urllib.request import ProxyHandler, Request, build_opener

import pytest

from isles.brokers.store.places import read_store
from isles.ops.format import amount, counted
from isles.ops.monitor.client import BrokerEndpoint
from isles.ops.monitor.stored_run import read_stored_run
from isles.proto.messages import Done, Report
from support.ports import free_ports
from support.wait import WAIT_SECONDS, until

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

ROOT = Path(__file__).resolve().parents[2]
MONITORING = ROOT / "deploy" / "monitoring"
ISLES = Path(sys.executable).with_name("isles")
TOKEN = "test-token"
MARKUP = '<img src="x" onerror="alert(1)"><b>a\\b</b>'
LEARNER = f"""
import select, sys, torch
from isles import Budget, Learner, SyncSettings

name, broker = sys.argv[1:]
torch.manual_seed(0)
model = torch.nn.Linear(64, 64)
optimizer = torch.optim.SGD(model.parameters(), lr=0.001)
run = dict(sync=SyncSettings(num_fragments=1, interval_steps=10), budget=Budget(tokens=1_000_000))
with Learner(model, optimizer, broker=broker, learner=name, region=name[:2], **run) as learner:
    while not select.select([sys.stdin], [], [], 0.1)[0]:
        model(torch.randn(8, 64)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        learner.step(tokens=8, metrics={{"loss": 2.5, {MARKUP!r}: 7.0, "broken": float("nan")}})
"""


class Deployment(ExitStack):
    def __init__(self, folder):
        super().__init__()
        self.folder = folder
        self.store = folder / "store"
        self.port = free_ports(4)[0]

    def start(self, name, *command):
        environment = {key: value for key, value in os.environ.items() if not key.startswith(("ISLES_", "WANDB_"))}
        environment |= {"OMP_NUM_THREADS": "1", "HOME": str(self.folder), "ISLES_DASHBOARD__TOKEN": TOKEN}
        environment |= {"WANDB_MODE": "offline", "WANDB_ERROR_REPORTING": "false"}
        with (self.folder / f"{name}.log").open("w") as log:
            process = subprocess.Popen(
                command, cwd=self.folder, env=environment, stdin=subprocess.PIPE, stdout=log, stderr=log
            )
        self.callback(self.enter_context(process).kill)
        return process

    def until(self, process, check):
        def attempt():
            try:
                return check()
            except HTTPError as error:  # such as 503 from a server that is starting. It holds the open response
                error.close()
            except OSError:
                pass
            return None

        def logs():
            return "\n".join(f"{log.name}: {log.read_text()[-1500:]}" for log in self.folder.glob("*.log"))

        return until(attempt, "a running service", [process], details=logs, pause_seconds=0.25)

    def printed(self, process, name, pattern):
        return self.until(process, lambda: re.search(pattern, (self.folder / f"{name}.log").read_text()))[1]

    def start_broker(self):
        broker = self.start("broker", ISLES, "broker", f"--store={self.store}", f"--port={self.port}")
        self.address = self.until(broker, (self.store / "address").read_text).strip()
        return broker

    def start_dashboard(self, *flags, port=0):
        dashboard = self.start("dashboard", ISLES, "dashboard", f"--port={port}", *flags)
        return dashboard, self.printed(dashboard, "dashboard", r"Dashboard: http://127.0.0.1:(\d+)/\n")

    def train(self, *names):
        outer = self.start("outer", ISLES, "outer", f"--broker={self.address}")
        return outer, *(self.start(name, sys.executable, "-P", "-c", LEARNER, name, self.address) for name in names)

    def report_validation_loss(self, value):
        with closing(BrokerEndpoint(self.address).connect()) as connection:
            connection.wait_for_welcome(WAIT_SECONDS, address=self.address)
            report = Report(name="validation_loss", value=value, tokens=80)
            assert isinstance(connection.ask_and_wait(report, WAIT_SECONDS, address=self.address), Done)


@pytest.fixture
def deployment(tmp_path):
    with Deployment(tmp_path) as deployment:
        yield deployment


def stop(process):
    process.terminate()
    assert process.wait(WAIT_SECONDS) == 0


def test_the_page_follows_a_run_through_a_dead_worker_and_restarts(deployment, monkeypatch):
    monkeypatch.syspath_prepend(ROOT)
    from benchmarks.measure.browser import open_browser, wait_for

    broker = deployment.start_broker()
    dashboard, port = deployment.start_dashboard(f"--broker={deployment.address}", port=deployment.port + 3)
    browser = deployment.enter_context(open_browser())

    def loss_curve():
        return browser.execute_script("return document.querySelector('#loss-charts .plot').data[0].y")

    browser.get(f"http://127.0.0.1:{port}/")
    wait_for(browser, "#token").send_keys(f"{TOKEN}\n")
    wait_for(browser, "#health", "has no run yet")
    browser.get_log("browser")  # discards the sign-in page's 401
    outer, survivor, victim = deployment.train("us-0", "eu-0")
    for name in ("us-0", "eu-0"):
        for text in ("training", "cpu", "2.500", "1.00e-3", "s ago"):
            wait_for(browser, f'[data-learner="{name}"]', text)
    wait_for(browser, "#verdict", "Healthy")
    wait_for(browser, "#progress", "Finishes around")
    deployment.report_validation_loss(2.75)
    wait_for(browser, "#loss", "validation 2.750")
    wait_for(browser, "#loss-charts .js-line")

    wait_for(browser, "#metric-charts h2", MARKUP)
    assert browser.find_elements("css selector", "main img, #metric-charts b") == []

    deployment.until(
        broker, lambda: any(point.value == 2 for point in read_stored_run(deployment.store).history.learners)
    )
    victim.kill()  # half of the recorded learners, which is more than churn
    wait_for(browser, "#events", "learner.expired")  # so that the silence is not a late heartbeat
    wait_for(browser, '[data-learner="eu-0"].bad', "silent")
    wait_for(browser, "#findings", "restart the worker")
    wait_for(browser, "#working", "1 of 2")

    broker.kill()
    wait_for(browser, "#verdict", "Broker unreachable")
    points = len(loss_curve())
    broker = deployment.start_broker()
    wait_for(browser, "#verdict", "Needs attention")
    wait_for(browser, '[data-learner="us-0"]', "training")
    wait_for(browser, "#events .warn", "eu-0 stopped sending heartbeats, ")
    wait_for(browser, "#events .warn", "The broker started again")
    wait_for(browser, "#events", "us-0 reconnected")
    wait_for(browser, "#loss-charts .heading", "broker restarted")
    deployment.until(broker, lambda: len(loss_curve()) > points)
    over_time = "return document.querySelectorAll('#loss-charts .plot')[1].data[0].y"
    deployment.until(broker, lambda: None in browser.execute_script(over_time))  # the outage breaks the line
    wait_for(browser, "#learners", "Merged share")
    assert [one for one in browser.get_log("browser") if one["level"] == "SEVERE"] == []

    survivor.stdin.close()
    assert survivor.wait(WAIT_SECONDS) == 0
    for process in (outer, broker, dashboard):
        stop(process)
    wait_for(browser, "#verdict", "Disconnected")
    dashboard, _ = deployment.start_dashboard(deployment.store, port=port)
    wait_for(browser, "#verdict", "Stopped")
    with read_store(deployment.store) as store:
        [head] = store.index.heads()
    assert head.version > 0
    wait_for(browser, "#merged", f"{amount(head.tokens_total)} tokens merged in {counted(head.version, 'round')}")
    stored = read_stored_run(deployment.store).history.train_loss
    deployment.until(dashboard, lambda: loss_curve() == [2.5] * len(stored))

    wait_for(browser, "#learner-filter").send_keys("eu")
    assert len(browser.find_elements("css selector", "[data-learner]")) == 1
    background = "return getComputedStyle(document.body).backgroundColor"
    before = browser.execute_script(background)
    wait_for(browser, "#theme").click()
    assert browser.execute_script(background) != before
    phone = {"width": 360, "height": 740, "deviceScaleFactor": 1, "mobile": True}
    browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", phone)
    deployment.until(dashboard, lambda: browser.execute_script("return document.documentElement.scrollWidth") == 360)


def test_prometheus_answers_every_grafana_query_and_the_sinks_get_the_curves(deployment, tmp_path):
    broker = deployment.start_broker()
    dashboard, port = deployment.start_dashboard(deployment.store, "--tensorboard=board", "--wandb=team/project")
    deployment.train("us-0")
    (tmp_path / "token").write_text(TOKEN)
    config = (MONITORING / "prometheus.yml").read_text()
    for old, new in {
        "7780": port,
        "15s": "2s",
        "# authorization": "authorization",
        "/etc/prometheus/isles-token": "token",
        "alerts.yml": str(MONITORING / "alerts.yml"),
    }.items():
        config = config.replace(old, new)
    (tmp_path / "prometheus.yml").write_text(config)
    flags = ("--config.file=prometheus.yml", "--storage.tsdb.path=data", "--web.listen-address=127.0.0.1:0")
    prometheus = deployment.start("prometheus", "prometheus", *flags)
    address = deployment.printed(prometheus, "prometheus", r'"Listening on".* address=(\S+)\s')
    opener = build_opener(ProxyHandler({}))

    def query(expression):
        def ask():
            with opener.open(f"http://{address}/api/v1/query?{urlencode({'query': expression})}") as response:
                return [one for one in json.load(response)["data"]["result"] if one["value"][1] != "NaN"]

        return deployment.until(prometheus, ask)

    grafana = json.loads((MONITORING / "grafana.json").read_text())
    variables = {"__rate_interval": "1m"}
    for variable in grafana["templating"]["list"][1:]:
        selector, label = re.fullmatch(r"label_values\((.+), (\w+)\)", variable["query"]).groups()
        variables[variable["name"]] = query(Template(selector).substitute(variables))[0]["metric"][label]
    deployment.report_validation_loss(2.75)
    for panel in grafana["panels"]:
        for target in panel["targets"]:
            found = query(Template(target["expr"]).substitute(variables))
            assert set(re.findall(r"{{(\w+)}}", target["legendFormat"])) <= found[0]["metric"].keys()
    assert [(one["metric"]["name"], one["value"][1]) for one in query("isles_custom_metric")] == [(MARKUP, "7")]
    assert query("isles_train_loss")[0]["value"][1] == "2.5"
    with opener.open(
        Request(f"http://127.0.0.1:{port}/metrics", headers={"Authorization": f"Bearer {TOKEN}"})
    ) as reply:
        subprocess.run(["promtool", "check", "metrics"], input=reply.read(), check=True)

    stop(broker)
    query('ALERTS{alertname="IslesRunStopped"}')
    stop(dashboard)
    expected = [(round(one.tokens), 2.5) for one in read_stored_run(deployment.store).history.train_loss]
    assert expected
    assert b"run.seed" in next(tmp_path.glob("wandb/offline-*/*.wandb")).read_bytes()
    for curves in (read_tensorboard(*tmp_path.glob("board/*")), read_wandb(*tmp_path.glob("wandb/offline-*/*.wandb"))):
        assert curves["train/loss"] == expected
        assert curves["eval/validation_loss"] == [(80, 2.75)]
        assert {value for _, value in curves[f"metrics/{MARKUP}"]} == {7.0}


def read_tensorboard(folder):
    from tensorboard.backend.event_processing.plugin_event_accumulator import EventAccumulator

    events = EventAccumulator(str(folder)).Reload()
    tags = events.PluginTagToContent("scalars")
    return {tag: [(one.step, one.tensor_proto.float_val[0]) for one in events.Tensors(tag)] for tag in tags}


def read_wandb(path):
    """Read an offline run, which is a LevelDB log: blocks of 32 KiB that hold chunks with 7-byte headers."""
    from wandb.proto.wandb_internal_pb2 import Record

    data, at, record, curves = path.read_bytes(), 7, b"", {}
    while at + 7 <= len(data):
        size, kind = struct.unpack_from("<4xHB", data, at)
        record += data[at + 7 : at + 7 + size]
        at += 7 + size
        at += padding if (padding := -at % 32768) < 7 else 0
        if kind in (1, 4):  # a whole record, or its last chunk
            items, record = Record.FromString(record).history.item, b""
            row = {one.key or one.nested_key[0]: json.loads(one.value_json) for one in items}
            for tag, value in row.items():
                curves.setdefault(tag, []).append((round(row["tokens"]), value))
    return curves


def test_the_alert_rules_pass_their_tests():
    subprocess.run(["promtool", "check", "config", "prometheus.yml"], cwd=MONITORING, check=True)
    subprocess.run(["promtool", "test", "rules", "alerts_test.yml"], cwd=MONITORING, check=True)
    tested = re.findall(r"alertname: (\w+)", (MONITORING / "alerts_test.yml").read_text())
    assert set(tested) == set(re.findall(r"alert: (\w+)", (MONITORING / "alerts.yml").read_text()))


def test_the_poll_does_not_grow_with_vanished_learners():
    command = sys.executable, "-P", ROOT / "benchmarks" / "vanished_learners.py"
    output = subprocess.check_output([*command, "--vanished=300", "--rounds=1", "--pairs=1"], text=True)
    _, few, many = map(int, re.search(r"bytes of a poll(.*)", output)[1].split())
    assert many < 1.05 * few
