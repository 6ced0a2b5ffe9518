"""Static checks of the Dockerfile and the compose file."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from isles.ops.launcher.restart_policy import BUSY_SECONDS_MAX
from isles.ops.settings import section_models
from isles.outer.settings import OuterSettings
from isles.proto.config.loader import resolve
from isles.workers.learner.settings import EvaluatorSettings, WorkerSettings

REGIONS = ("us", "eu", "asia", "au")


@pytest.fixture
def dockerfile(root: Path) -> str:
    return (root / "Dockerfile").read_text(encoding="utf-8")


@pytest.fixture
def compose(root: Path) -> str:
    return (root / "docker-compose.yml").read_text(encoding="utf-8")


def stage(dockerfile: str, name: str) -> str:
    """Return the text of one build stage."""
    stages = re.split(r"^FROM ", dockerfile, flags=re.MULTILINE)
    return next(text for text in stages if re.match(rf"\S+ AS {name}\n", text))


def test_dockerfile_needs_no_buildkit(dockerfile: str) -> None:
    assert re.search(r"^# *syntax *=|<<-?['\"]?[A-Z]+|COPY --link", dockerfile, re.MULTILINE | re.IGNORECASE) is None


def test_the_base_image_can_be_chosen(dockerfile: str) -> None:
    assert "ARG PYTHON_IMAGE=python:3.15-slim\n" in dockerfile


def test_only_the_training_image_is_built_from_the_training_requirements(dockerfile: str) -> None:
    assert "train.txt" not in stage(dockerfile, "build-broker")
    assert "--from=build-broker" in stage(dockerfile, "broker")
    assert "-r train.txt" in stage(dockerfile, "build-train")


def test_no_process_runs_as_root_or_behind_a_shell(dockerfile: str) -> None:
    assert "USER isles\n" in stage(dockerfile, "process")
    assert 'ENTRYPOINT ["isles"]\n' in stage(dockerfile, "process")


def test_every_compose_variable_has_a_default(compose: str) -> None:
    assert all(re.search(":[-+]", name) for name in re.findall(r"\$\{([^}]*)\}", compose))
    assert re.search(r"\$[A-Za-z]", compose) is None


def test_only_the_dashboard_is_published_and_only_on_loopback(compose: str) -> None:
    assert re.findall(r"^\s+ports:(.*)", compose, re.MULTILINE) == [' ["${DASHBOARD_ADDRESS:-127.0.0.1:7780}:7780"]']


def test_stop_grace_period_exceeds_shutdown_timeouts(compose: str) -> None:
    graces = [int(seconds) for seconds in re.findall(r"stop_grace_period: (\d+)s", compose)]
    times = [
        WorkerSettings().drain_timeout_seconds,
        OuterSettings().stop_seconds,
        EvaluatorSettings().final_timeout_seconds,
    ]
    assert len(graces) == 3  # the common one, the broker's, which stops at once, and the outer's
    assert graces[2] >= BUSY_SECONDS_MAX
    assert graces[0] >= max(times) + 10


def test_every_service_states_its_memory_limit_and_restart_policy(compose: str) -> None:
    assert compose.count("mem_limit:") == compose.count("restart:") == 14  # the regions share theirs


def test_each_service_mounts_only_its_own_key_read_only(compose: str) -> None:
    services = re.split(r"^  (?=[a-z-]+:\n)", compose[compose.index("\nservices:") :], flags=re.MULTILINE)
    for name in (
        "outer",
        "evaluator",
        "dashboard",
        *(f"{kind}-{one}" for kind in ("relay", "worker") for one in REGIONS),
    ):
        service = next(text for text in services if text.startswith(f"{name}:"))
        assert re.findall(r'"(keys-[^"]*)"', service) == [f"keys-{name}:/keys:ro"]
        assert f"/keys/{name}.key" in service
        assert re.search(rf"- {name}=\w+(@[a-z-]+)?:/keys/{name}\n", compose) is not None


def test_workers_use_their_regional_relay_with_the_broker_as_fallback(compose: str) -> None:
    services = re.split(r"^  (?=[a-z-]+:\n)", compose[compose.index("\nservices:") :], flags=re.MULTILINE)
    for region in REGIONS:
        worker = next(text for text in services if text.startswith(f"worker-{region}:"))
        relay = next(text for text in services if text.startswith(f"relay-{region}:"))
        assert f"ISLES_WORKER__RELAY: tcp://relay-{region}:7700\n" in worker
        assert "ISLES_WORKER__BROKER: tcp://broker:7700 " in worker
        assert "ISLES_BROKER__UPSTREAM: tcp://broker:7700\n" in relay
        assert f"ISLES_BROKER__REGION: {region}\n" in relay
        assert f"- worker-{region}=worker@relay-{region}:/keys/worker-{region}\n" in compose


def test_model_sized_services_have_no_default_memory_limit(compose):
    services = yaml.safe_load(compose)["services"]
    for name in ("outer", "worker-us", "worker-eu", "evaluator"):
        assert services[name]["mem_limit"].endswith(":-0}"), name


def test_the_training_image_has_the_libraries_for_fine_tuning(dockerfile, root, tmp_path):
    program = re.search(r'python3 -c "(.*?)"', dockerfile.replace("\\\n", ""))[1]
    shutil.copy(root / "pyproject.toml", tmp_path)
    subprocess.run([sys.executable, "-c", program], cwd=tmp_path, check=True)
    names = {line.partition(">=")[0] for line in (tmp_path / "train.txt").read_text().splitlines()}
    assert {"accelerate", "bitsandbytes", "peft", "torch", "transformers"} <= names
    assert not any(name.startswith("isles") for name in names)


def test_without_variables_the_shared_settings_are_unset(compose):
    names = re.findall(r"(ISLES_\w+): \$\{\w+:-\}", compose)
    assert {"ISLES_TASK__DTYPE", "ISLES_TASK__GRADIENT_CHECKPOINTING", "ISLES_TASK__LOAD_IN_4BIT"} <= set(names)
    assert {"ISLES_TASK__MODEL", "ISLES_WORKER__MEMORY_LIMIT"} <= set(names)
    assert resolve(section_models(), environment=dict.fromkeys(names, "")).stated == {}


def test_every_lasting_service_comes_back_after_a_reboot_unless_it_was_stopped(compose):
    policies = {name: service["restart"] for name, service in yaml.safe_load(compose)["services"].items()}
    one_off = {"keys", "region-keys", "prepare", "wait", "tail", "rollback", "plan-keys", "plan"}
    assert policies == {name: "no" if name in one_off else "unless-stopped" for name in policies}


def test_isles_is_never_the_first_process_which_would_ignore_an_early_stop(root, compose, dockerfile) -> None:
    assert [name for name, service in yaml.safe_load(compose)["services"].items() if not service.get("init")] == []
    assert "shareProcessNamespace: true" in (root / "deploy/helm/templates/_workload.tpl").read_text()
    assert "/proc/1/" not in compose + dockerfile


def test_the_documented_tail_needs_no_other_container(root, compose):
    tail = yaml.safe_load(compose)["services"]["tail"]
    assert (tail["entrypoint"], tail["depends_on"], tail["network_mode"]) == (["isles", "tail"], [], "none")
    assert "tail" in yaml.safe_load((root / "docker-compose.region.yml").read_text())["services"]
    pages = "".join(path.read_text() for path in (root / "README.md", *root.glob("docs/guides/*.md")))
    assert set(re.findall(r"\| docker compose (.*tail)", pages)) == {"run --rm -T tail"}
