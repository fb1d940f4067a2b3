"""Checks that the Helm chart renders valid Kubernetes objects and gateway configuration.

`python -m tests.e2e.drills.chart [COMMIT]` renders the chart for 1 and 3 replicas and with
misspelled values. It also checks that a release can be upgraded and rolled back between those
variants and the chart at COMMIT. The drill is skipped, with exit code 0, unless `helm` and the
Python package kubernetes-validate are installed.

`schema` builds the values schema from the gateway's settings, and tests/support/generate_docs.py
writes it to disk.
"""

import importlib.util
import json
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import yaml

from smartgw.base.settings.core import Settings
from smartgw.base.settings.values import MAX_POOL_PORTS, split_host_port
from smartgw.commands.config import load_config, settings_model
from smartgw.features.dns.settings import DnsConfig
from tests.support.gateway import seed_file
from tests.support.paths import REPO
from tests.support.tls import write_certificate

FOLDER: Final = REPO / "infra/helm"
SCHEMA: Final = FOLDER / "values.schema.json"
CHART_MANAGED_SETTINGS: Final = {
    "gateway": (),
    "listen": ("http", "https", "peers", "internal", "pool"),
    "dns": ("listen",),
    "state": ("dir",),
}
"""Settings that the chart manages itself, listed by section."""
SETTINGS: Final[dict[str, Any]] = {
    "cluster": "eu-1",
    "base_domains": ["smart-app.example"],
    "host_networks": ["10.0.0.0/8"],
    "nats": {"servers": ["nats://nats:4222"]},
    "rate_limits": {"requests": 1_000_000},
    "processes": {"drain_timeout": 60},
    "limits": {"memory_mib": 900},
    "state": {"replicas": 3},
    "identity": {"seed_file": None},
    "enrollment": {"file": "/files/enrollment.toml"},
}
CERTIFICATE: Final = {"certificate": "/keys/site.pem", "key": "/keys/site.key"}
ALL: Final[dict[str, Any]] = {
    **{"keys": "keys", "files": "files", "https": True, "disk": "1Gi"},
    "agent": {"tokenSecret": "agent-token"},
    "controller": {"enabled": True, "tokenSecret": "api-token", "tenants": {"shop": "acme"}},
    **{"peers": True, "dns": True, "imagePullSecrets": [{"name": "registry"}]},
    "settings": SETTINGS
    | {"certs": {"files": [CERTIFICATE]}, "identity": {"seed_file": "/keys/cluster.seed"}},
}
COMMON_VALUES: Final = {
    **{"https": False, "peers": False},
    "resources": {"requests": {"cpu": 1}},
    "global": {"of": "a chart around this one"},
}
MISSPELLED_VALUES: Final[tuple[dict[str, Any], ...]] = (
    {"replica": 2, "settings": SETTINGS},
    {"settings": SETTINGS | {"clutser": "eu-1"}},
    {"settings": SETTINGS | {"rate_limits": {"request": 600}}},
    {"settings": SETTINGS | {"listen": {"http": ["0.0.0.0:80"]}}},
    {"settings": SETTINGS | {"processes": {"workers": 0}}},
    {"domain": "apps.example.com", "agent": {"namespace": {"prod": ["shop"]}}},
    {"domain": "apps.example.com", "controller": {"enable": True}},
)
IMMUTABLE_FIELDS: Final = ("selector", "serviceName", "podManagementPolicy", "volumeClaimTemplates")
"""Immutable StatefulSet fields. Changing any of them makes upgrades and rollbacks fail."""
_ANNOTATION_KEYS: Final = ("title", "description", "examples", "default")
_BOUNDS: Final = {"gt": "exclusiveMinimum", "ge": "minimum", "le": "maximum"}
"""After a validator, pydantic emits its own keywords for these bounds, which Helm would ignore."""
_QUANTITY: Final = {
    "type": ["string", "number"],
    "pattern": r"^([0-9]+(\.[0-9]+)?([mk]|Ki|[MGT]i?)?)?$",
}


def schema() -> str:
    """Return values.schema.json."""
    settings = _strip_annotations(settings_model().model_json_schema())
    sections = settings.pop("$defs")
    for name, field_names in CHART_MANAGED_SETTINGS.items():
        if not field_names:
            del settings["properties"][name]
            continue
        section = sections[settings["properties"][name]["$ref"].rpartition("/")[2]]
        for field_name in field_names:
            del section["properties"][field_name]
    del settings["required"]  # the chart derives these settings from `domain`
    strings = {"type": "array", "items": {"type": "string", "minLength": 1}}
    resources = _closed(
        {kind: _closed({"cpu": _QUANTITY, "memory": _QUANTITY}) for kind in ("requests", "limits")}
    )
    agent = {
        "enabled": {"type": "boolean"},
        "apps": {**strings, "minItems": 1},
        "hostnames": strings,
        "namespaces": {"type": "object", "additionalProperties": {**strings, "minItems": 1}},
        "tokenSecret": {"type": "string"},
        "tolerations": {"type": "array", "items": {"type": "object"}},
        "resources": resources,
    }
    controller = {
        "enabled": {"type": "boolean"},
        "replicas": {"type": "integer", "minimum": 0},
        "defaultClass": {"type": "boolean"},
        "otherClasses": strings,
        "tenants": {"type": "object", "additionalProperties": {"type": "string", "minLength": 1}},
        "poolSize": {"type": "integer", "minimum": 1, "maximum": MAX_POOL_PORTS},
        "tokenSecret": {"type": "string"},
        "name": {"type": "string"},
        "addresses": strings,
        "endpoint": {"type": "string"},
        "caConfigMap": {"type": "string"},
        "resources": resources,
    }
    values = {
        "domain": {"type": "string", "pattern": "^[a-z0-9.-]*$"},
        "gateways": _closed({"enabled": {"type": "boolean"}}),
        "agent": _closed(agent),
        "controller": _closed(controller),
        "serviceType": {"enum": ["LoadBalancer", "NodePort", "ClusterIP"]},
        "storageClass": {"type": "string"},
        "image": {"type": "string", "minLength": 1},
        "imagePullSecrets": {"type": "array", "items": _closed({"name": {"type": "string"}})},
        "replicas": {"type": "integer", "minimum": 1},
        "settings": settings,
        "keys": {"type": "string"},
        "files": {"type": "string"},
        **{port: {"type": "boolean"} for port in ("https", "peers", "dns")},
        "annotations": {"type": "object", "additionalProperties": {"type": "string"}},
        "global": {"type": "object"},  # Helm adds this key when the chart is used as a subchart
        "disk": _QUANTITY,
        "resources": resources,
    }
    document = {
        "$schema": "https://json-schema.org/draft/2020-12/schema",
        **_closed(values),
        "$defs": sections,
    }
    return json.dumps(document, indent=1) + "\n"


def _closed(properties: dict[str, Any]) -> dict[str, Any]:
    return {"type": "object", "additionalProperties": False, "properties": properties}


def _strip_annotations(part: Any, *, names: bool = False) -> Any:
    """Strip the descriptions from a schema. `names` means that the keys are setting names."""
    if isinstance(part, list):
        return [_strip_annotations(element) for element in part]
    if not isinstance(part, dict):
        return part
    return {
        _BOUNDS.get(key, key): _strip_annotations(
            value, names=not names and key in ("properties", "$defs")
        )
        for key, value in part.items()
        if names or key not in _ANNOTATION_KEYS
    }


# ---- rendered ----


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
    with tempfile.TemporaryDirectory() as folder:
        for name in ("files", "keys", "var/lib/smartgw"):
            Path(folder, name).mkdir(parents=True)
        Path(folder, "files/enrollment.toml").touch()
        write_certificate(Path(folder, "keys"))
        seed_file(Path(folder, "keys/cluster.seed"), "the cluster")
        return load_config(
            None, {k: re.sub('(^|")/', rf"\1{folder}/", v) for k, v in found.items()}
        )


def public_ports(
    objects: list[dict[str, Any]], pod: dict[str, Any], settings: Settings
) -> set[tuple[int, str]]:
    """Return the load balancer's ports, which must match the gateway's listening ports.

    Probes (16.18), redirects and the tunnel URL all refer to these ports.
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


def immutable_fields_at(commit: str) -> set[str]:
    """Return the immutable fields of the chart at an earlier commit."""
    with tempfile.TemporaryDirectory() as folder:
        archive = subprocess.run(
            ["git", "archive", commit, FOLDER.name],
            cwd=FOLDER.parent,
            check=True,
            capture_output=True,
        )
        subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)
        return immutable_fields(Path(folder, FOLDER.name))


def main(argv: Sequence[str]) -> int:
    """Render the chart and return 0 if it is valid and all misspelled values are rejected."""
    if not shutil.which("helm") or not importlib.util.find_spec("kubernetes_validate"):
        print("skipped: needs helm on the PATH, and the Python package kubernetes-validate")
        return 0
    import kubernetes_validate

    count = 0
    parts = immutable_fields(FOLDER).union(*map(immutable_fields_at, argv))
    for replicas in (1, 3):
        for extra_values in (COMMON_VALUES, ALL):
            objects = rendered(FOLDER, replicas, extra_values)
            for entry in objects:
                kubernetes_validate.validate(
                    entry, kubernetes_validate.latest_version(), strict=True
                )
            count += len(objects)
            kinds = {entry["kind"]: entry for entry in objects}
            # With one replica, a disruption budget would block node drains (helm/charts 7127).
            assert ("PodDisruptionBudget" in kinds) == (replicas > 1)
            settings = configuration(kinds["StatefulSet"])
            assert settings.rate_limits.requests == SETTINGS["rate_limits"]["requests"]
            assert len(settings.listen.pool_addresses) == (32 if extra_values is ALL else 0)
            pod = kinds["StatefulSet"]["spec"]["template"]["spec"]
            assert len(public_ports(objects, pod, settings)) == (5 if extra_values is ALL else 1)
            assert pod.get("imagePullSecrets") == extra_values.get("imagePullSecrets")
            times = settings.processes
            shutdown_seconds = times.shutdown_delay + max(
                times.drain_timeout, times.stream_drain_timeout
            )
            assert pod["terminationGracePeriodSeconds"] > shutdown_seconds
            assert pod["enableServiceLinks"] is False
            assert pod["securityContext"]["fsGroupChangePolicy"] == "OnRootMismatch"
    embedded = {"domain": "apps.example.com", "settings": {}, "controller": {"enabled": True}}
    for entry in rendered(FOLDER, 3, embedded):
        kubernetes_validate.validate(entry, kubernetes_validate.latest_version(), strict=True)
        count += 1
    refused = sum("schema" in template(FOLDER, values).stderr for values in MISSPELLED_VALUES)
    print(
        f"{count} objects are valid, {refused} of {len(MISSPELLED_VALUES)} misspelt values "
        "refused; "
        f"upgrade and rollback {'work' if len(parts) == 1 else f'fail: {parts}'}"
    )
    return int(refused < len(MISSPELLED_VALUES) or len(parts) > 1)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
