"""The compose files as Compose merges them. No container is started."""

import json
import os
import re

import pytest

from isles.ops.settings import section_models
from isles.proto.config.loader import resolve

pytestmark = pytest.mark.long


@pytest.fixture
def merged(start, deploy):
    def services(name, base="", **variables):
        files = [f"--file={deploy.parent}/docker-compose{part}.yml" for part in (base, f".{name}")]
        output = start("docker-compose", "--env-file=/dev/null", *files, "config", "--format=json", **variables)
        found = json.loads(output.finish())["services"]
        for template in () if base else ("region-keys", "relay", "worker"):
            assert found.pop(template)["deploy"]["replicas"] == 0
        return found

    return services


@pytest.mark.parametrize("name", ["public", "cluster"])
def test_invites_name_the_published_ports_of_brokers_with_keys(merged, name):
    brokers = [one for key, one in merged(name, BIND="203.0.113.7").items() if key.startswith("broker")]
    published = ",".join("{host_ip}:{published}".format(**one["ports"][0]) for one in brokers)
    assert published.startswith("203.0.113.7:7700")
    for broker in brokers:
        assert [port["target"] for port in broker["ports"]] == [7700, 7701, 7702]
        sections = resolve(section_models(), environment=broker["environment"]).sections
        assert (sections["worker"].broker, str(sections["broker"].keys)) == (published, "/keys")


def test_cluster_clients_know_both_brokers_and_cannot_reach_storage(merged):
    services = merged("cluster")
    assert services["broker"]["environment"] == services["broker-2"]["environment"]
    assert services["outer"]["deploy"]["replicas"] == 2
    assert {port["host_ip"] for one in services.values() for port in one.get("ports", ())} == {"127.0.0.1"}
    for name in services.keys() - {"broker", "broker-2", "keys", "password", "postgres", "prepare", "progress", "s3"}:
        assert "tcp://broker:7700,tcp://broker-2:7700" in json.dumps(services[name]), name
        assert list(services[name]["networks"]) == ["isles"]


@pytest.mark.parametrize(("has_database", "given"), [(False, ""), (True, ""), (False, "a:b $c")])
def test_the_cluster_makes_a_password_and_a_database_keeps_its_own(merged, start, tmp_path, has_database, given):
    [text] = merged("cluster")["password"]["command"]
    text = text.replace("$$", "$").replace(" /p", f" '{tmp_path}'/p").replace("10001", str(os.getuid()))
    for name in ("password", "postgres"):
        (tmp_path / name).mkdir()
    found = set()
    for exists, variable in [(has_database, given), (True, given), (True, "")]:
        if exists:
            (tmp_path / "postgres/PG_VERSION").touch()
        start("sh", "-ec", text, GIVEN=variable).finish()
        found.add((tmp_path / "password/text").read_text())
    [password] = found
    assert re.fullmatch(re.escape(given) or ("isles-local" if has_database else "[0-9a-f]{32}"), password)
    assert (tmp_path / "password/pgpass").read_text() == "*:*:*:*:" + password.replace(":", "\\:") + "\n"


def test_every_region_gets_gpus_and_further_ones_start_on_request(merged):
    services = merged("gpu", ASIA="2")
    replicas = {name: one.get("deploy", {}).get("replicas", 1) for name, one in services.items()}
    assert [replicas[name] for name in ("worker-asia", "relay-asia", "worker-au", "relay-au")] == [2, 1, 0, 0]
    for worker in (one for name, one in services.items() if name.startswith("worker")):
        assert worker["deploy"]["resources"]["reservations"]["devices"][0]["capabilities"] == ["gpu"]
        assert worker["environment"]["ISLES_WORKER__DEVICE"] == "cuda"


def test_secrets_reach_only_the_services_that_need_them(merged):
    services = merged("public", FLAGS="--on-event secret-hook", HF_TOKEN="secret-token", OTHER="secret-other")

    def holders(secret):
        seen = {name: json.dumps([one.get("environment"), one.get("command")]) for name, one in services.items()}
        return {name for name, text in seen.items() if secret in text}

    mounts = {name: {mount["target"] for mount in one["volumes"]} for name, one in services.items()}
    readers = {name for name, targets in mounts.items() if "/input" in targets} - {"keys"}
    assert (holders("secret-hook"), holders("secret-other")) == ({"keys"}, set())
    assert {"worker-us", "evaluator"} <= holders("secret-token") <= readers
    assert all({"/masks", "/masks/env"} <= mounts[name] for name in readers)
    assert services["broker"]["labels"]["isles.flags"] == "--on-event secret-hook"  # so Compose replaces it


def test_a_region_gets_gpus_opens_no_port_and_keeps_its_keys_apart(merged):
    services = merged("gpu", ".region", WORKERS="3", HF_TOKEN="secret-token")
    assert services.pop("progress")["network_mode"] == "none"
    assert {name: one["deploy"]["replicas"] for name, one in services.items()} == {"keys": 1, "relay": 1, "worker": 3}
    assert services["worker"]["deploy"]["resources"]["reservations"]["devices"][0]["capabilities"] == ["gpu"]
    assert services["worker"]["environment"]["ISLES_WORKER__DEVICE"] == "cuda"
    assert not any("ports" in one for one in services.values())
    assert [name for name, one in services.items() if "secret-token" in json.dumps(one)] == ["worker"]
    home = merged("gpu")
    for name in ("relay", "worker"):
        assert [one["source"] for one in services[name]["volumes"] if "keys" in one["target"]] == [f"keys-{name}"]
        assert services[name]["restart"] == home[f"{name}-eu"]["restart"]


def test_no_image_of_isles_is_looked_up_in_a_registry(merged):
    own = [one for one in merged("cluster").values() if one["image"].startswith("isles-")]
    assert {one.get("pull_policy") for one in own} == {"never"}


def test_selinux_relabels_the_clone_and_the_results_but_no_other_input_folder(merged):
    binds = [mount for mount in merged("public")["keys"]["volumes"] if mount["type"] == "bind"]
    labels = {mount["target"]: mount.get("bind", {}).get("selinux") for mount in binds}
    assert labels == {"/project": "z", "/results": "z", "/input": None, "/dataset": None}


@pytest.mark.parametrize(("name", "base", "count"), [("public", "", "US"), ("region", ".region", "WORKERS")])
def test_another_count_of_workers_replaces_no_lasting_container(merged, name, base, count):
    before, after = (merged(name, base, **{count: number}) for number in "13")
    assert [key for key in before if before[key] | {"deploy": None} != after[key] | {"deploy": None}] == ["keys"]


def test_only_the_plain_text_is_hidden_from_the_logs_and_all_services_can_send_some(merged):
    services = merged("public")
    assert {name for name, one in services.items() if not one.get("attach", True)} == {"progress"}
    assert services["progress"]["logging"] == {"driver": "none"}
    for name in services.keys() - {"progress"}:
        assert [mount["read_only"] for mount in services[name]["volumes"] if mount["source"] == "progress"] == [True]
