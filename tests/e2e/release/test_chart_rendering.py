"""The Helm chart renders valid Kubernetes objects and gateway configuration."""

import base64
import json
import re
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any, Final

import pytest
import yaml

from infra.generate.chart_schema import FOLDER
from smartgw.cli.config import load_config
from smartgw.features.dns.failover import WITHDRAW_SECONDS
from smartgw.features.dns.settings import DnsConfig
from smartgw.settings.gateway import Settings
from smartgw.settings.values import split_host_port
from tests.support.clients.tls import write_certificate
from tests.support.gateways.gateway import seed_file
from tests.support.paths import REPO
from tests.support.processes.third_party import install
from tests.support.release.baseline import check_out_baseline

pytestmark = [pytest.mark.external, pytest.mark.needs("helm")]

SETTINGS: Final[dict[str, Any]] = {
    "cluster": "eu-1",
    "host_networks": ["10.0.0.0/8"],
    "nats": {"servers": ["nats://nats:4222"]},
    "rate_limits": {"max_callers": 1_000_000},
    "processes": {"drain_timeout": 60},
    "limits": {"memory_mib": 900},
    "state": {"replicas": 3},
    "identity": {"seed_file": None},
}
CERTIFICATE: Final = {"certificate": "/keys/site.pem", "key": "/keys/site.key"}
ALL: Final[dict[str, Any]] = {
    **{"keys": "keys", "files": "files", "https": True, "disk": "1Gi"},
    "agent": {"tokenSecret": "agent-token"},
    "controller": {
        "enabled": True,
        "tokenSecret": "api-token",
        "endpoint": "https://api.apps.example.com",
        "tenants": {"shop": "acme"},
    },
    **{"peers": True, "dns": True, "imagePullSecrets": [{"name": "registry"}]},
    "settings": SETTINGS
    | {"certs": {"files": [CERTIFICATE]}, "identity": {"seed_file": "/keys/cluster.seed"}},
}
COMMON_VALUES: Final = {
    **{"https": False, "peers": False},
    "resources": {"requests": {"cpu": 1, "ephemeral-storage": "1Gi"}},
    "service": {"loadBalancerSourceRanges": ["10.0.0.0/8"], "nodePorts": {"http": 30080}},
    "global": {"of": "a chart around this one"},
}
OFFICE: Final = {"plugins": [{"ip_filter": {"allow": ["192.0.2.0/24"]}}]}
MISSPELLED_VALUES: Final[tuple[dict[str, Any], ...]] = (
    {"replica": 2, "settings": SETTINGS},
    {"settings": SETTINGS | {"clutser": "eu-1"}},
    {"settings": SETTINGS | {"rate_limits": {"request": 600}}},
    {"settings": SETTINGS | {"listen": {"http": ["0.0.0.0:80"]}}},
    {"settings": SETTINGS | {"processes": {"workers": 0}}},
    {"domain": "apps.example.com", "agent": {"namespace": {"prod": ["shop"]}}},
    {"domain": "apps.example.com", "controller": {"enable": True}},
    {"domain": "apps.example.com", "policies": {"office": {"plugin": OFFICE["plugins"]}}},
    {"domain": "apps.example.com", "policies": {"acme.office": OFFICE}},
)
IMMUTABLE_FIELDS: Final = ("selector", "serviceName", "podManagementPolicy", "volumeClaimTemplates")
"""Immutable StatefulSet fields. Changing any of them makes upgrades and rollbacks fail."""
VALIDATE: Final = """
import json, sys
from kubernetes_validate import latest_version, validate

for entry in json.load(sys.stdin):
    validate(entry, latest_version(), strict=True)
"""


def template(chart: Path, values: dict[str, Any]) -> subprocess.CompletedProcess[str]:
    """Run `helm template`."""
    argv = ("helm", "template", "eu-1", chart, "--values", "-")
    return subprocess.run(argv, input=json.dumps(values), capture_output=True, text=True)


def rendered(chart: Path, replicas: int, extra_values: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the Kubernetes objects of a release."""
    done = template(chart, {"replicas": replicas, "settings": SETTINGS, **extra_values})
    assert not done.returncode, done.stderr
    return [*filter(None, yaml.safe_load_all(done.stdout))]


def configuration(gateways: dict[str, Any]) -> Settings:
    """Load the settings from a StatefulSet's environment variables. Raises ConfigError."""
    (container,) = gateways["spec"]["template"]["spec"]["containers"]
    found = {entry["name"]: entry["value"] for entry in container["env"] if "value" in entry}
    found["SMARTGW_GATEWAY"] = found["SMARTGW_GATEWAY"].replace("$(POD_NAME)", "smartgw-0")
    with tempfile.TemporaryDirectory() as folder:
        for name in ("files", "keys", "var/lib/smartgw"):
            Path(folder, name).mkdir(parents=True)
        write_certificate(Path(folder, "keys"))
        seed_file(Path(folder, "keys/cluster.seed"), "the cluster")
        return load_config(
            None, {k: re.sub('(^|")/', rf"\1{folder}/", v) for k, v in found.items()}
        )


def public_ports(
    objects: list[dict[str, Any]], pod: dict[str, Any], settings: Settings
) -> set[tuple[int, str]]:
    """Return the load balancer's ports, which must match the gateway's listening ports.

    Probes, redirects and the tunnel URL all refer to these ports.
    """
    specs = (entry["spec"] for entry in objects if entry["kind"] == "Service")
    (service,) = (spec for spec in specs if spec.get("type") == "LoadBalancer")
    offered = {entry["name"]: entry for entry in pod["containers"][0]["ports"]}
    found = set()
    for entry in service["ports"]:
        target = offered[entry["targetPort"]]
        assert (entry["port"], entry.get("protocol")) == (
            target["containerPort"],
            target.get("protocol"),
        )
        found.add((entry["port"], entry.get("protocol", "TCP")))
    listen, dns = settings.listen, settings.section(DnsConfig).listen
    addresses = {"TCP": filter(None, (*listen.http, *listen.https, listen.peers, *dns)), "UDP": dns}
    assert found == {
        (split_host_port(at)[1], protocol) for protocol, group in addresses.items() for at in group
    }
    (lowest,) = pod["securityContext"]["sysctls"]
    assert int(lowest["value"]) <= min(found)[0]
    return found


def immutable_fields(chart: Path) -> set[str]:
    """Return the immutable fields of every chart variant, except one with a different disk."""
    known = yaml.safe_load((chart / "values.yaml").read_text())
    usable = {name: value for name, value in ALL.items() if name in known}
    return {
        json.dumps([entry["spec"].get(part) for part in IMMUTABLE_FIELDS])
        for replicas in (1, 3)
        for extra_values in ({"disk": ""}, {**usable, "disk": ""})
        for entry in rendered(chart, replicas, extra_values)
        if entry["kind"] == "StatefulSet"
    }


@pytest.mark.needs("git")
def test_upgrades_and_rollbacks_change_no_immutable_field(tmp_path: Path) -> None:
    baseline = check_out_baseline(tmp_path) / FOLDER.relative_to(REPO)
    assert len(immutable_fields(FOLDER) | immutable_fields(baseline)) == 1


@pytest.mark.parametrize("replicas", [1, 3])
@pytest.mark.parametrize("extra_values", [COMMON_VALUES, ALL], ids=["common", "all"])
def test_objects_match_the_gateway_configuration(
    replicas: int, extra_values: dict[str, Any]
) -> None:
    objects = rendered(FOLDER, replicas, extra_values)
    kinds = {entry["kind"]: entry for entry in objects}
    # With one replica, a disruption budget would block node drains (helm/charts 7127).
    assert ("PodDisruptionBudget" in kinds) == (replicas > 1)
    settings = configuration(kinds["StatefulSet"])
    assert settings.rate_limits.max_callers == SETTINGS["rate_limits"]["max_callers"]
    assert len(settings.listen.pool_addresses) == (32 if extra_values is ALL else 0)
    pod = kinds["StatefulSet"]["spec"]["template"]["spec"]
    assert len(public_ports(objects, pod, settings)) == (5 if extra_values is ALL else 1)
    assert pod.get("imagePullSecrets") == extra_values.get("imagePullSecrets")
    times = settings.processes
    dns_seconds = WITHDRAW_SECONDS + 20  # the default TTL
    shutdown_seconds = max(times.shutdown_delay, dns_seconds) + times.stream_drain_timeout
    assert pod["terminationGracePeriodSeconds"] > shutdown_seconds
    assert pod["enableServiceLinks"] is False
    assert pod["securityContext"]["fsGroupChangePolicy"] == "OnRootMismatch"


def test_each_workload_has_its_own_pod_values() -> None:
    def pod_values(name: str) -> dict[str, Any]:
        return {
            **{key: {"of": name} for key in ("nodeSelector", "podLabels", "podAnnotations")},
            "priorityClassName": name,
            "tolerations": [{"key": name}],
            "podSecurityContext": {"runAsUser": None},
            "extraEnvs": [{"name": "OF", "value": name}],
        }

    values = ALL | pod_values("StatefulSet") | {"imagePullPolicy": "Always"}
    values["agent"] = ALL["agent"] | pod_values("DaemonSet")
    values["controller"] = ALL["controller"] | pod_values("Deployment")
    objects = {entry["kind"]: entry for entry in rendered(FOLDER, 3, values)}
    assert "PriorityClass" not in objects
    for kind in ("StatefulSet", "DaemonSet", "Deployment"):
        workload = objects[kind]["spec"]
        assert workload["template"]["metadata"] == {
            "labels": workload["selector"]["matchLabels"] | {"of": kind},
            "annotations": {"of": kind},
        }
        pod = workload["template"]["spec"]
        assert pod["nodeSelector"] == {"kubernetes.io/os": "linux", "of": kind}
        assert pod["priorityClassName"] == kind
        assert pod["tolerations"] == [{"key": kind}]
        assert pod["securityContext"]["runAsNonRoot"]
        assert "runAsUser" not in pod["securityContext"]
        assert {"name": "OF", "value": kind} in pod["containers"][0]["env"]
        assert pod["containers"][0]["imagePullPolicy"] == "Always"


def test_the_controller_keeps_its_name_when_it_publishes_other_addresses() -> None:
    controller = ALL["controller"] | {"addresses": ["192.0.2.7"]}
    objects = rendered(FOLDER, 1, ALL | {"controller": controller})
    (deployment,) = (entry for entry in objects if entry["kind"] == "Deployment")
    assert "--name=eu-1" in deployment["spec"]["template"]["spec"]["containers"][0]["args"]


def test_host_ports_and_ipv6_apply_only_to_the_ports_for_clients() -> None:
    service = {"ipFamilyPolicy": "PreferDualStack"}
    objects = rendered(
        FOLDER, 1, ALL | {"hostPort": {"enabled": True}, "service": service, "dns": False}
    )
    (gateways,) = (entry for entry in objects if entry["kind"] == "StatefulSet")
    ports = gateways["spec"]["template"]["spec"]["containers"][0]["ports"]
    assert [port["hostPort"] for port in ports if "hostPort" in port] == [80, 443, 8443]
    assert configuration(gateways).listen.https == ("0.0.0.0:443", "[::]:443")


def test_prometheus_may_reach_the_port_of_the_service_monitor() -> None:
    values = {"enabled": True, "prometheusNamespace": "monitoring", "tokenSecret": "reader"}
    objects = rendered(FOLDER, 1, {"metrics": {"serviceMonitor": values}})
    named = {(entry["kind"], entry["metadata"]["name"]): entry for entry in objects}
    monitor = named["ServiceMonitor", "eu-1"]["spec"]
    service = named["Service", "eu-1-gateways"]
    assert monitor["selector"]["matchLabels"] == service["metadata"]["labels"]
    assert [endpoint["path"] for endpoint in monitor["endpoints"]] == ["/metrics", "/metrics/apps"]
    ports = {port["name"]: port["port"] for port in service["spec"]["ports"]}
    peer = {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "monitoring"}}}
    for endpoint in monitor["endpoints"]:
        rule = {"ports": [{"port": ports[endpoint["port"]]}], "from": [peer]}
        assert rule in named["NetworkPolicy", "eu-1"]["spec"]["ingress"]


@pytest.mark.parametrize(
    ("values", "fix"),
    [
        ({"domain": ""}, "controller.enabled=true"),
        ({"settings": None}, "settings has no value"),
        ({"service": {"labels": None}}, "service.labels has no value"),
        ({"service": {"nodePorts": {"dns": 30053}}}, "dns=true"),
        ({"domain": "", "settings": SETTINGS, "policies": {"office": OFFICE}}, "smartgw apply"),
        ({"hostNetwork": True}, "hostPort.enabled=true"),
        ({"metrics": {"serviceMonitor": {"enabled": True}}}, "prometheusNamespace"),
        ({"podLabels": {"app.kubernetes.io/name": "other"}}, "from podLabels"),
        (
            {"service": {"type": "NodePort", "loadBalancerSourceRanges": ["10.0.0.0/8"]}},
            "type=LoadBalancer",
        ),
    ],
)
def test_values_that_cannot_work_are_rejected(values: dict[str, Any], fix: str) -> None:
    assert fix in template(FOLDER, {"domain": "apps.example.com", **values}).stderr


def test_the_agents_know_the_namespaces_of_tenants() -> None:
    controller = ALL["controller"] | {"tenants": {"shop": "acme", "hr": "default"}}
    objects = rendered(FOLDER, 3, ALL | {"controller": controller})
    (agents,) = (entry for entry in objects if entry["kind"] == "DaemonSet")
    arguments = agents["spec"]["template"]["spec"]["containers"][0]["args"]
    assert [each for each in arguments if "tenant" in each] == ["--tenant-namespace=shop"]


def test_other_pods_reach_only_the_ports_for_clients() -> None:
    objects = rendered(FOLDER, 3, ALL)
    policies = [entry["spec"] for entry in objects if entry["kind"] == "NetworkPolicy"]
    rules = [rule for policy in policies for rule in policy.get("ingress", ())]
    ports = {entry["port"] for rule in rules if "from" not in rule for entry in rule["ports"]}
    assert ports == {53, 80, 443, 8443, *range(10_000, 10_032)}


def test_objects_match_the_kubernetes_schemas(tmp_path: Path) -> None:
    embedded = {"domain": "apps.example.com", "settings": {}, "controller": {"enabled": True}}
    objects = rendered(FOLDER, 3, embedded)
    for replicas in (1, 3):
        for extra_values in (COMMON_VALUES, ALL):
            objects += rendered(FOLDER, replicas, extra_values)
    environment = install(tmp_path, "kubernetes-validate==1.37.0")
    command = [sys.executable, "-c", VALIDATE]
    subprocess.run(command, input=json.dumps(objects), text=True, env=environment, check=True)


@pytest.mark.parametrize("values", MISSPELLED_VALUES)
def test_misspelled_values_are_rejected(values: dict[str, Any]) -> None:
    assert "schema" in template(FOLDER, values).stderr


def test_shared_settings_become_options_of_init() -> None:
    settings = {"rate_limits": {"requests": 1_000_000}, "acme": {"directories": ["local"]}}
    objects = rendered(FOLDER, 1, {"domain": "apps.example.com", "settings": settings})
    (gateways,) = (entry for entry in objects if entry["kind"] == "StatefulSet")
    (container,) = gateways["spec"]["template"]["spec"]["containers"]
    assert [option for option in container["args"] if option.startswith("--set")] == [
        '--set=acme.directories=["local"]',
        "--set=rate_limits.requests=1000000",
    ]
    assert "RATE_LIMITS" not in json.dumps(container["env"])


def test_policies_change_only_a_secret_that_the_gateways_mount() -> None:
    values = {"domain": "apps.example.com", "settings": {}, "controller": {"enabled": True}}
    before = rendered(FOLDER, 3, values)
    after = rendered(FOLDER, 3, values | {"policies": {"office": OFFICE, "acme/lan": OFFICE}})
    (secret,) = (entry for entry in after if entry not in before)
    files = {name: json.loads(base64.b64decode(text)) for name, text in secret["data"].items()}
    assert files == {"office.json": OFFICE, "acme.lan.json": OFFICE}
    (gateways,) = (entry for entry in after if entry["kind"] == "StatefulSet")
    volume = {"name": "policies", "secret": {"secretName": secret["metadata"]["name"]}}
    assert volume in gateways["spec"]["template"]["spec"]["volumes"]


def test_shared_settings_are_rejected_with_an_external_nats() -> None:
    values = {"settings": SETTINGS | {"rollouts": {"approvals": 1}}}
    assert "smartgw config set 'rollouts.approvals=1'" in template(FOLDER, values).stderr


def test_the_controller_gets_the_settings_of_each_class() -> None:
    controller = {"enabled": True, "classes": {"lan": {"default": True}, "nginx": {}}}
    values = {"domain": "apps.example.com", "controller": controller}
    assert r"--ingress-class=lan={\"default\":true}" in template(FOLDER, values).stdout
