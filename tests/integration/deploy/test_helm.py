"""The Helm chart: Kubernetes' schemas, and its pods as local processes. No cluster is contacted."""

import json
import os
import re
import secrets
import shutil
import subprocess
import urllib.request

import pytest
import yaml

from support.wait import WAIT_SECONDS

pytestmark = pytest.mark.long

FULL = {
    "secrets": {"store": "store", "dashboard": "token"},
    "regions": {"us": {"gpus": 2}, "eu": {"gpus": 0, "relay": True}},
    "broker": {"serviceType": "LoadBalancer"},
    "settings": {
        "log": {"level": "debug"},
        "run": {"tokens": 1_000_000_000},
        "task": {"layers": 1, "width": 32, "validation_windows": 4},
        "sync": {"interval_steps": 6, "num_fragments": 2},
        "worker": {"device": "cpu", "step_seconds": 0.2},
    },
}
PLACED = {"nodeSelector": {"zone": "a"}, "tolerations": [{"operator": "Exists"}], "resources": {"limits": {"cpu": "4"}}}
EMBEDDED = {"regions": {"us": PLACED | {"relay": True}}, "inputClaim": "data", "storageClass": "fast"}
MANAGED = {
    "secrets": {"store": "store"},
    "regions": {
        "us": {"gpus": 2, "terminationGracePeriodSeconds": 300},
        "eu": {"resources": {"limits": {"cpu": "100m"}}},
    },
    "broker": {
        "serviceType": "LoadBalancer",
        "serviceAnnotations": {"scheme": "internet-facing"},
        "loadBalancerSourceRanges": ["203.0.113.0/24"],
        "serviceAccountName": "bucket-writer",
        "podLabels": {"identity": "on"},
        "extraVolumes": [{"name": "ca", "configMap": {"name": "database-ca"}}],
        "extraVolumeMounts": [{"name": "ca", "mountPath": "/ca"}],
    },
    "ingress": {"host": "train.example.org", "className": "nginx", "tlsSecret": "certificate"},
}
INVITED = {"regions": {"eu": {"storage": "", "gpus": 0}}, "secrets": {"invite": "invites"}}


@pytest.fixture
def helm(start, deploy, tmp_path):
    def template(values, code=0):
        (tmp_path / "values.json").write_text(json.dumps({"images": {"broker": "b", "train": "t"}, **values}))
        output = start("helm", "template", "run", deploy / "helm", "--values=values.json").finish(code)
        return output if code else [one for one in yaml.safe_load_all(output) if one]

    return template


def of_kind(objects, kind):
    return {one["metadata"]["name"]: one for one in objects if one["kind"] == kind}


def templates(objects):
    return {name: one["spec"]["template"] for name, one in of_kind(objects, "StatefulSet").items()}


def pods(objects):
    """Yield the name, labels and spec of each pod."""
    for one in of_kind(objects, "StatefulSet").values():
        for number in range(one["spec"]["replicas"]):
            name, template = f"{one['metadata']['name']}-{number}", one["spec"]["template"]
            yield name, {**template["metadata"]["labels"], "statefulset.kubernetes.io/pod-name": name}, template["spec"]


@pytest.mark.parametrize(("values", "num_pods"), [(FULL, 10), (EMBEDDED, 8), (MANAGED, 9), (INVITED, 1)])
def test_the_objects_match_the_strict_schemas_and_services_find_pods(helm, values, num_pods):
    from kubernetes_validate import utils

    objects = helm(values)
    assert len(list(pods(objects))) == num_pods
    for one in objects:
        utils.validate(one, utils.latest_version(), strict=True)
        if one["kind"] == "Service":
            assert any(one["spec"]["selector"].items() <= labels.items() for _, labels, _ in pods(objects))
    *_, workload = of_kind(objects, "StatefulSet").values()
    workload["spec"]["template"]["spec"]["misspelt"] = 1
    with pytest.raises(utils.ValidationError):
        utils.validate(workload, utils.latest_version(), strict=True)


def test_the_store_and_the_best_model_are_persistent_and_workers_get_gpus(helm):
    specs = {name: one["spec"] for name, one in of_kind(helm(EMBEDDED), "StatefulSet").items()}
    for name in ("run-broker", "run-evaluator"):
        assert specs[name]["volumeClaimTemplates"][0]["metadata"]["name"] == "data"
    assert specs["run-relay-us"]["template"]["spec"]["nodeSelector"] == {"zone": "a"}
    (worker,) = specs["run-worker-us"]["template"]["spec"]["containers"]
    assert worker["resources"] == {"limits": {"cpu": "4", "nvidia.com/gpu": "1"}, "requests": {"memory": "1Gi"}}
    assert {"name": "ISLES_WORKER__DEVICE", "value": "cuda"} in worker["env"]
    assert {"name": "SUPERVISOR_IN_CONTAINER", "value": "1"} in worker["env"]


def test_scaling_a_region_changes_no_pod_template(helm):
    before, after = (helm({"regions": {"us": {}, "eu": {"workers": workers}}}) for workers in (1, 3))
    assert templates(before) == templates(after)
    assert [of_kind(one, "ConfigMap")["run-workers"]["data"]["total"] for one in (before, after)] == ["2", "4"]


def test_a_stopped_broker_exits_at_once_as_the_first_process(helm, tmp_path):
    (container,) = templates(helm({"broker": {"stopped": True}}))["run-broker"]["spec"]["containers"]
    (tmp_path / "sleep").write_text(f"#!/bin/sh\necho idle\nexec {shutil.which('sleep')} 600\n")
    (tmp_path / "sleep").chmod(0o755)
    variables = {"PATH": f"{tmp_path}:{os.defpath}"}
    with subprocess.Popen(container["command"], stdout=subprocess.PIPE, env=variables) as process:
        process.stdout.readline()
        process.terminate()
        assert process.wait(WAIT_SECONDS) == 0  # without a handler it would be -15, and a first process would stay


def test_workers_can_be_released_without_kubectl(helm):
    assert of_kind(helm({"regions": {"us": {"workers": 0}}}), "StatefulSet")["run-worker-us"]["spec"]["replicas"] == 0


def test_reused_defaults_of_an_older_chart_are_refused_with_the_right_flag(start, deploy, tmp_path):
    chart = shutil.copytree(deploy / "helm", tmp_path / "chart")
    values = yaml.safe_load((chart / "values.yaml").read_text())
    older = {key: one for key, one in values.items() if key not in ("follower", "ingress", "defaultRequests")}
    (chart / "values.yaml").write_text(json.dumps(older))
    output = start("helm", "template", "run", chart, "--set=images.broker=b,images.train=t").finish(1)
    assert "--reset-then-reuse-values" in output


def test_managed_cluster_values_reach_only_their_role(helm):
    objects = helm(MANAGED)
    specs = {name: template["spec"] for name, template in templates(objects).items()}
    assert {name for name, spec in specs.items() if spec.get("serviceAccountName")} == {"run-broker"}
    assert MANAGED["broker"]["extraVolumes"][0] in specs["run-broker"]["volumes"]
    assert MANAGED["broker"]["extraVolumeMounts"][0] in specs["run-broker"]["containers"][0]["volumeMounts"]
    assert templates(objects)["run-broker"]["metadata"]["labels"]["identity"] == "on"
    for name in ("run-broker-0", "run-broker-1"):
        service = of_kind(objects, "Service")[name]
        assert service["metadata"]["annotations"] == {"scheme": "internet-facing"}
        assert service["spec"]["loadBalancerSourceRanges"] == ["203.0.113.0/24"]


def test_ranks_get_the_grace_period_of_their_pod(helm):
    spec = templates(helm(MANAGED))["run-worker-us"]["spec"]
    assert spec["terminationGracePeriodSeconds"] == 300
    assert {"name": "TORCH_ELASTIC_SHUTDOWN_TIMEOUT", "value": "295"} in spec["containers"][0]["env"]


def test_default_requests_never_exceed_a_limit(helm):
    resources = {name: one["spec"]["containers"][0]["resources"] for name, one in templates(helm(MANAGED)).items()}
    assert resources["run-outer"] == {"requests": {"cpu": "250m", "memory": "1Gi"}}
    assert resources["run-worker-eu"]["requests"] == {"memory": "1Gi"}


def test_only_roles_with_a_spare_pod_have_a_disruption_budget(helm):
    assert set(of_kind(helm(MANAGED), "PodDisruptionBudget")) == {"run-broker", "run-outer"}
    assert set(of_kind(helm(EMBEDDED), "PodDisruptionBudget")) == {"run-outer"}


def test_the_ingress_has_a_path_to_the_websocket_port_of_each_broker(helm):
    objects = helm(MANAGED)
    (rule,) = of_kind(objects, "Ingress")["run"]["spec"]["rules"]
    command = templates(objects)["run-broker"]["spec"]["containers"][0]["command"]
    pod_by_path = {}
    for path in rule["http"]["paths"]:
        service = of_kind(objects, "Service")[path["backend"]["service"]["name"]]["spec"]
        assert service["ports"][0]["port"] == int(command[command.index("--websocket-port") + 1])
        (pod_by_path[path["path"]],) = service["selector"].values()
    assert pod_by_path == {"/run/broker-0": "run-broker-0", "/run/broker-1": "run-broker-1"}
    assert of_kind(helm(FULL), "Ingress") == {}


@pytest.mark.parametrize(
    ("values", "text"),
    [
        ({"images": {}}, "Set images."),
        ({"regions": {"E U": {}}}, "region name"),
        ({"regions": {"a": {"gpu": 8}}}, "'gpu' not allowed"),
        ({"serviceAccountName": "all"}, "'serviceAccountName' not allowed"),
        ({"broker": {"annotations": {}}}, "'annotations' not allowed"),
        ({"broker": {"serviceType": "NodePort", "loadBalancerSourceRanges": ["10.0.0.0/8"]}}, "LoadBalancer"),
        (INVITED | {"ingress": {"host": "a.example.org"}}, "installs no broker"),
    ],
)
def test_bad_values_are_refused(helm, values, text):
    assert text in helm(values, code=1)


class Pod:
    """Runs a container's command with a loopback address for each pod, and a folder for each volume."""

    def __init__(self, name, spec, hosts, variables, start, tmp_path):
        (self.container,) = spec["containers"]
        self.name, self.hosts, self.start, self.root = name, hosts, start, tmp_path / name
        (self.root / "keys").mkdir(parents=True)
        secret = spec["volumes"][0]["secret"]
        mounted = {item["key"] for item in secret["items"]}
        assert ("allowed.toml" in mounted) == ("revoked.txt" in mounted)
        for item in secret["items"]:
            if secret["optional"] and not (tmp_path / "keys" / item["key"]).exists():
                continue
            shutil.copy(tmp_path / "keys" / item["key"], self.root / "keys" / item["path"])
        self.variables = {}
        for one in self.container["env"]:
            source = one.get("valueFrom", {}).get("configMapKeyRef")
            value = variables[source["name"]][source["key"]] if source else one.get("value", name)
            self.variables[one["name"]] = self.local(value)
        for source in self.container.get("envFrom", ()):
            self.variables |= variables[source["secretRef"]["name"]]
        self.process = self.exec(*self.container["command"])

    def local(self, text):
        text = text.replace("$(POD)", self.name).replace("0.0.0.0", self.hosts[self.name])
        text = re.sub(r"([\w-]+)\.run:", lambda match: f"{self.hosts[match[1]]}:", text)
        return f"{self.root}{text}" if text.startswith("/") else text

    def exec(self, *command):
        return self.start(*map(self.local, command), folder=self.root / "data", **self.variables)

    def get(self, path, port):
        url = f"http://{self.hosts[self.name]}:{port}{path}"
        try:
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=WAIT_SECONDS) as reply:
                return reply.read().decode()
        except OSError:
            return ""

    def pass_probes(self):
        for probe in (one["httpGet"] for name, one in self.container.items() if name.endswith("Probe")):
            self.process.until(lambda probe=probe: self.get(**probe))


@pytest.mark.soak
@pytest.mark.timeout(900)
def test_the_rendered_pods_train_through_a_failover(postgres, s3, helm, start, tmp_path):
    keys = "outer=outer operator=operator worker-us=worker relay-eu=relay worker-eu=worker@relay-eu"
    start("isles", "keys", "deliver", *keys.split()).finish()
    variables = {
        "store": {"ISLES_BROKER__INDEX": postgres.url(), "ISLES_BROKER__BLOBS": s3.url(), **s3.environment},
        "token": {"ISLES_DASHBOARD__TOKEN": secrets.token_hex(16)},
    }
    objects = helm(FULL)
    variables |= {name: one["data"] for name, one in of_kind(objects, "ConfigMap").items()}
    specs = {name: spec for name, _, spec in pods(objects)}
    subnet = f"127.{1 + secrets.randbelow(250)}.{secrets.randbelow(250)}"
    hosts = {name: f"{subnet}.{number}" for number, name in enumerate(specs, 1)}
    running = {}
    for name, spec in specs.items():
        running[name] = Pod(name, spec, hosts, variables, start, tmp_path)
        running[name].pass_probes()
    brokers = running["run-dashboard-0"].container["command"][-1]
    workers = [pod.process for name, pod in running.items() if "worker" in name]
    for worker in workers:
        worker.expect("contribution.merged")
    running["run-relay-eu-0"].process.expect("contribution.forwarded")
    (active,) = (name for name in ("run-broker-0", "run-broker-1") if running[name].get("/active", 7703))
    running[active].exec("isles", "invite", "--region=eu", "--broker", brokers, f"-o{tmp_path}/keys/eu.invite").finish()
    running.pop(active).process.kill()

    ((_, _, spec),) = pods(helm(INVITED | {"settings": {key: FULL["settings"][key] for key in ("log", "worker")}}))
    guest = Pod("guest", spec, {"guest": f"{subnet}.99"}, variables, start, tmp_path).process
    for worker in (guest, *workers):
        worker.expect_more("contribution.merged", 3)
    running["run-evaluator-0"].process.expect("loss.evaluated")
    running["run-evaluator-0"].exec("isles", "check", "--broker", brokers, "--timeout=120").finish()
    for pod in running.values():
        assert pod.process.poll() is None, pod.process.output
        pod.pass_probes()


@pytest.mark.timeout(900)
def test_the_result_lands_on_a_volume_and_the_guide_rolls_the_run_back(helm, start, tmp_path):
    start("isles", "keys", "deliver", "outer=outer", "operator=operator", "worker-us=worker").finish()
    settings = {key: FULL["settings"][key] for key in ("task", "sync")} | {"run": {"rounds": 4}}
    values = {"regions": {"us": {"gpus": 0}}, "settings": settings, "outer": {"replicas": 1}}
    values |= {"evaluator": {"replicas": 0}, "dashboard": {"replicas": 0}, "follower": {"onEvent": "sh -c 'cat; true'"}}
    objects = helm(values)
    assert of_kind(objects, "StatefulSet")["run-follower"]["spec"]["volumeClaimTemplates"]
    variables = {name: one["data"] for name, one in of_kind(objects, "ConfigMap").items()}
    specs = {name: spec for name, _, spec in pods(objects)}
    hosts = dict.fromkeys(specs, f"127.{1 + secrets.randbelow(250)}.{secrets.randbelow(250)}.1")
    running = {name: Pod(name, spec, hosts, variables, start, tmp_path) for name, spec in specs.items()}
    follower, broker = running["run-follower-0"], running["run-broker-0"]
    output = follower.exec("isles", "wait", "--output", "/data/result", "--broker", "run-broker-0.run:7700").finish()
    assert "Finished after" in output
    result = follower.root / "data/result"
    assert (result / "model.safetensors").is_file()
    follower.process.until(lambda: "run.finished" in (result / "logs/on-event.err").read_text())

    (stopped,) = templates(helm(values | {"broker": {"stopped": True}}))["run-broker"]["spec"]["containers"]
    assert stopped["command"][0] != "isles"
    assert "livenessProbe" not in stopped
    broker.process.close()
    broker.exec("isles", "rollback", "/data/store", "--to", "0").finish()
    broker.exec(*broker.container["command"])
    follower.process.until(lambda: not (result / "summary.json").exists())
