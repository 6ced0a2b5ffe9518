"""Services write only JSON to a container's log, and text elsewhere."""

import json
import re
import subprocess
import sys

import pytest

from isles.proto.observability.events import EVENTS
from support.platforms import needs_linux
from support.ports import free_address

AS_FIRST_PROCESS = """
import logging, pathlib, sys, threading, warnings
from isles.ops.processes import container_log
from isles.ops.cli import main
container_log.FIRST_PROCESS_STDERR = pathlib.Path("/proc/self/fd/2")
"""
NOISE = r"""
from isles.proto.observability.logs import identify, make_logger
from tqdm import tqdm

container_log.start(["worker"])
logger = identify(make_logger("worker", "worker"), name="us-3")
for _ in tqdm(range(3), desc="Loading", mininterval=0):
    logger.info("evaluator.ready")
print("two", "words")
print('{"timestamp": "of another program"}')
sys.stdout.buffer.write(b"\x1b[31mred\x1b[0m \xff\r\n")
warnings.warn("deprecated")
logging.getLogger("plain").error("no %s", "handler")
logging.getLogger("own").addHandler(logging.StreamHandler())
logging.getLogger("own").warning("first\nsecond")
print("unfinished", end="")
"""

pytestmark = needs_linux


def command(code, *arguments):
    return [sys.executable, "-Pc", AS_FIRST_PROCESS + code, *arguments]


def run(code, *arguments, **options):
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    return subprocess.run(command(code, *arguments), text=True, check=False, **pipes, **options)


def events(text):
    lines = [json.loads(line) for line in text.splitlines()]
    for line in lines:
        assert {"timestamp", "level", "process", "id", "source", *EVENTS[line["event"]]} <= line.keys()
    return lines


def test_prints_warnings_library_logs_and_progress_bars_become_events():
    lines = events(run(NOISE).stdout)
    assert [line["event"] for line in lines[:3]] == ["evaluator.ready"] * 3
    assert {line["source"]["name"] for line in lines} == {"us-3"}
    bar, *others = [(line["level"], line["text"]) for line in lines[3:]]
    assert re.fullmatch(r"Loading: 100%.*3/3 \[.*\]", bar[1])
    assert [(level, re.sub(r"^<string>:\d+: ", "", text)) for level, text in others] == [
        ("info", "two words"),
        ("info", '{"timestamp": "of another program"}'),
        ("info", "red \ufffd"),
        ("warning", "UserWarning: deprecated"),
        ("error", "no handler"),
        ("info", "first\nsecond"),
        ("info", "unfinished"),
    ]


def test_an_uncaught_exception_is_one_error_with_its_traceback():
    thread = "thread = threading.Thread(target=lambda: 1 / 0); thread.start(); thread.join()"
    lines = events(run(f"container_log.start(['outer']); {thread}; int('x')").stdout)
    assert [(line["level"], line["text"].partition("(")[0]) for line in lines] == [
        ("error", "ZeroDivisionError"),
        ("error", "ValueError"),
    ]
    assert all(line["exception"].startswith("Traceback") for line in lines)


@pytest.mark.parametrize(
    ("arguments", "text"),
    [("worker --tokkens=3", "--tokens"), ("broker --bind=0.0.0.0", "keys"), ("keys deliver a=boss", "role")],
)
def test_an_error_at_start_up_is_one_event(tmp_path, arguments, text):
    result = run("main.main()", *arguments.split(), cwd=tmp_path)
    [failure] = [line for line in events(result.stdout) if line["level"] == "error"]
    assert (result.returncode, failure["event"]) == (2, "process.failed")
    assert text in failure["text"]


def test_keys_and_dashboard_log_events(tmp_path):
    [line] = events(run("main.main()", "keys", "deliver", "--keys=keys", "a=operator:a", cwd=tmp_path).stdout)
    assert (line["process"], line["actions"]) == ("keys", ["made keys", "allowed a as operator", "wrote a/a.key"])

    dashboard = command("main.main()", "dashboard", "--port=0", f"--broker={free_address()}")
    with subprocess.Popen(dashboard, stderr=subprocess.PIPE, text=True) as process:
        [line] = events(process.stderr.readline())
        process.terminate()
    assert re.fullmatch(r"http://127.0.0.1:\d+/\?token=.{32}", line["url"])


def test_the_summary_stays_text():
    assert run("container_log.start(['follow']); print('Finished')").stdout == "Finished\n"


@pytest.mark.parametrize(
    ("code", "arguments"),
    [("", "status --tokkens"), ("container_log.FIRST_PROCESS_STDERR = pathlib.Path('/dev/null');", "worker --tokkens")],
    ids=["no service", "not the container's log"],
)
def test_other_output_stays_text(code, arguments):
    assert run(code + "main.main()", *arguments.split()).stdout.startswith("isles: No such option")


@pytest.mark.long
def test_the_command_of_a_pod_logs_json_although_it_is_not_the_first_process():
    code = "import os; os.getppid = lambda: 0; container_log.FIRST_PROCESS_STDERR = pathlib.Path('/dev/null');"
    code += "os.environ['POD'] = 'a'; container_log.start(['broker']); print('text')"
    assert json.loads(subprocess.check_output(command(code), stderr=subprocess.STDOUT))["event"] == "output.printed"
