"""Builds the Helm chart's values schema from the gateway's settings."""

import json
from typing import Any, Final

from infra.generate.paths import REPO
from smartgw.kubernetes.model import IngressClass
from smartgw.routing.rules.plugin_entry import POLICY_NAME
from smartgw.settings.model import settings_model
from smartgw.settings.scope import setting_scopes
from smartgw.settings.values import MAX_POOL_PORTS
from smartgw_hosts.protocol.ids import ID_PATTERN

FOLDER: Final = REPO / "infra/helm"
SCHEMA: Final = FOLDER / "values.schema.json"
SHARED_SETTINGS: Final = FOLDER / "shared-settings.txt"
CHART_MANAGED_SETTINGS: Final = {
    "gateway": (),
    "listen": ("http", "https", "peers", "internal", "pool"),
    "dns": ("listen",),
    "state": ("dir",),
}
"""Settings that the chart manages itself, listed by section."""
_MULTICLUSTER_SERVICE_KEYS: Final = ("annotations", "loadBalancerClass", "loadBalancerSourceRanges")
_ANNOTATION_KEYS: Final = ("title", "description", "examples", "default")
_BOUNDS: Final = {"gt": "exclusiveMinimum", "ge": "minimum", "le": "maximum"}
"""After a validator, pydantic emits its own keywords for these bounds, which Helm would ignore."""
_QUANTITY: Final = {
    "type": ["string", "number"],
    "pattern": r"^([0-9]+(\.[0-9]+)?([mk]|Ki|[MGT]i?)?)?$",
}


def shared_settings() -> str:
    """Return the list by which the templates tell shared settings from a machine's."""
    scopes = setting_scopes(settings_model())
    return "".join(f"{key}\n" for key in sorted(scopes) if scopes[key])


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
    quantities = _closed(dict.fromkeys(("cpu", "memory", "ephemeral-storage"), _QUANTITY))
    resources = _closed({"requests": quantities, "limits": quantities})
    objects = {"type": "array", "items": {"type": "object"}}
    string_map = {"type": "object", "additionalProperties": {"type": "string"}}
    pod = {
        "nodeSelector": string_map,
        "tolerations": objects,
        "affinity": {"type": "object"},
        "priorityClassName": {"type": "string"},
        "podAnnotations": string_map,
        "podLabels": string_map,
        "podSecurityContext": {"type": "object"},
        "extraEnvs": objects,
        "resources": resources,
    }
    node_port = {"type": "integer", "minimum": 1, "maximum": 65535}
    service = {
        "type": {"enum": ["LoadBalancer", "NodePort", "ClusterIP"]},
        "annotations": string_map,
        "labels": string_map,
        "externalTrafficPolicy": {"enum": ["Local", "Cluster"]},
        "externalIPs": strings,
        "loadBalancerIP": {"type": "string"},
        "loadBalancerClass": {"type": "string"},
        "loadBalancerSourceRanges": strings,
        "ipFamilyPolicy": {"enum": ["", "SingleStack", "PreferDualStack", "RequireDualStack"]},
        "ipFamilies": {"type": "array", "items": {"enum": ["IPv4", "IPv6"]}},
        "nodePorts": _closed(dict.fromkeys(("http", "https", "peers", "dns"), node_port)),
    }
    service_monitor = {
        "enabled": {"type": "boolean"},
        "prometheusNamespace": {"type": "string"},
        "additionalLabels": string_map,
        "scrapeInterval": {"type": "string", "minLength": 1},
        "tokenSecret": {"type": "string"},
    }
    agent = {
        "enabled": {"type": "boolean"},
        "apps": {**strings, "minItems": 1},
        "hostnames": strings,
        "externalNetworks": strings,
        "namespaces": {"type": "object", "additionalProperties": {**strings, "minItems": 1}},
        "tokenSecret": {"type": "string"},
        **pod,
    }
    ingress_class = _strip_annotations(IngressClass.model_json_schema())
    ingress_class["properties"]["service"] = ingress_class.pop("$defs")["ServiceOptions"]
    controller = {
        "enabled": {"type": "boolean"},
        "replicas": {"type": "integer", "minimum": 0},
        "classes": {"type": "object", "additionalProperties": ingress_class},
        "gatewayAnnotations": strings,
        "gatewayLabels": strings,
        "gatewayAddresses": strings,
        "tenants": {"type": "object", "additionalProperties": {"type": "string", "minLength": 1}},
        "poolSize": {"type": "integer", "minimum": 1, "maximum": MAX_POOL_PORTS},
        "tokenSecret": {"type": "string"},
        "name": {"type": "string"},
        "addresses": strings,
        "endpoint": {"type": "string"},
        "caConfigMap": {"type": "string"},
        "topologySpreadConstraints": objects,
        **pod,
    }
    values = {
        "domain": {"type": "string", "pattern": "^[a-z0-9.-]*$"},
        "gateways": _closed({"enabled": {"type": "boolean"}}),
        "agent": _closed(agent),
        "controller": _closed(controller),
        "networkPolicy": _closed(
            {
                "enabled": {"type": "boolean"},
                "trusted": objects,
            }
        ),
        "service": _closed(service),
        "metrics": _closed({"serviceMonitor": _closed(service_monitor)}),
        "hostNetwork": {"type": "boolean"},  # so that the chart can explain what to use instead
        "multicluster": _closed(
            {
                "enabled": {"type": "boolean"},
                "tokenSecret": {"type": "string"},
                "service": _closed({key: service[key] for key in _MULTICLUSTER_SERVICE_KEYS}),
            }
        ),
        "hostPort": _closed({"enabled": {"type": "boolean"}}),
        "storageClass": {"type": "string"},
        "image": {"type": "string", "minLength": 1},
        "imagePullPolicy": {"enum": ["", "Always", "IfNotPresent", "Never"]},
        "imagePullSecrets": {"type": "array", "items": _closed({"name": {"type": "string"}})},
        "replicas": {"type": "integer", "minimum": 1},
        "settings": settings,
        "policies": {
            "type": "object",
            "propertyNames": {"pattern": f"^({ID_PATTERN}/)?{POLICY_NAME}$"},
            "additionalProperties": {
                **_closed({"plugins": {**objects, "minItems": 1}}),
                "required": ["plugins"],
            },
        },
        "keys": {"type": "string"},
        "files": {"type": "string"},
        **{port: {"type": "boolean"} for port in ("https", "peers", "dns")},
        "global": {"type": "object"},  # Helm adds this key when the chart is used as a subchart
        "disk": _QUANTITY,
        "topologySpreadConstraints": objects,
        **pod,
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
