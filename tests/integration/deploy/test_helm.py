"""The Helm chart: Kubernetes' schemas, and its pods as local processes. No cluster is contacted."""

import json
import re
import secrets
import shutil
import urllib.request

import pytest
import yaml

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
INVITED = {"regions": {"eu": {"storage": "", "gpus": 0}}, "secrets": {"invite": "invites"}}


@pytest.fixture
def helm(start, deploy, tmp_path):
    def template(values, code=0):
        (tmp_path / "values.json").write_text(json.dumps({"images": {"broker": "b", "train": "t"}, **values}))
        output = start("helm", "template", "run", deploy / "helm", "--values=values.json").finish(code)
        return output if code else [one for one in yaml.safe_load_all(output) if one]

    return template


def pods(objects):
    """Yield the name, labels and spec of each pod."""
    for one in objects:
        for number in range(one["spec"].get("replicas", 0)):
            name, template = f"{one['metadata']['name']}-{number}", one["spec"]["template"]
            yield name, {**template["metadata"]["labels"], "statefulset.kubernetes.io/pod-name": name}, template["spec"]


@pytest.mark.parametrize(("values", "num_pods"), [(FULL, 9), (EMBEDDED, 7), (INVITED, 1)])
def test_the_objects_match_the_strict_schemas_and_services_find_pods(helm, values, num_pods):
    from kubernetes_validate import utils

    objects = helm(values)
    assert len(list(pods(objects))) == num_pods
    for one in objects:
        utils.validate(one, utils.latest_version(), strict=True)
        if one["kind"] == "Service":
            assert any(one["spec"]["selector"].items() <= labels.items() for _, labels, _ in pods(objects))
    objects[-1]["spec"]["template"]["spec"]["misspelt"] = 1
    with pytest.raises(utils.ValidationError):
        utils.validate(objects[-1], utils.latest_version(), strict=True)


def test_an_embedded_store_is_persistent_and_workers_get_gpus(helm):
    specs = {one["metadata"]["name"]: one["spec"] for one in helm(EMBEDDED)}
    assert specs["run-broker"]["volumeClaimTemplates"][0]["metadata"]["name"] == "data"
    assert specs["run-relay-us"]["template"]["spec"]["nodeSelector"] == {"zone": "a"}
    (worker,) = specs["run-worker-us"]["template"]["spec"]["containers"]
    assert worker["resources"] == {"limits": {"cpu": "4", "nvidia.com/gpu": "1"}}
    assert {"name": "ISLES_WORKER__DEVICE", "value": "cuda"} in worker["env"]


@pytest.mark.parametrize(
    ("values", "text"),
    [
        ({"images": {}}, "Set images."),
        ({"regions": {"E U": {}}}, "region name"),
        ({"regions": {"a": {"gpu": 8}}}, "gpus"),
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
        self.variables = {one["name"]: self.local(one.get("value", name)) for one in self.container["env"]}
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
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=60) as reply:
                return reply.read().decode()
        except OSError:
            return ""

    def pass_probes(self):
        for probe in (one["httpGet"] for name, one in self.container.items() if name.endswith("Probe")):
            self.process.until(lambda probe=probe: self.get(**probe))


@pytest.mark.timeout(900)
def test_the_rendered_pods_train_through_a_failover(postgres, s3, helm, start, tmp_path):
    keys = "outer=outer operator=operator worker-us=worker relay-eu=relay worker-eu=worker@relay-eu"
    start("isles", "keys", "deliver", *keys.split()).finish()
    variables = {
        "store": {"ISLES_BROKER__INDEX": postgres.url(), "ISLES_BROKER__BLOBS": s3.url(), **s3.environment},
        "token": {"ISLES_DASHBOARD__TOKEN": secrets.token_hex(16)},
    }
    specs = {name: spec for name, _, spec in pods(helm(FULL))}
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
