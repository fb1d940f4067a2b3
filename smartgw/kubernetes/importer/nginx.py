"""Translates installations of ingress-nginx into chart values."""

import re
from collections.abc import Iterator
from ipaddress import ip_network
from itertools import pairwise
from typing import Any, Final

from smartgw.kubernetes.importer.findings import GUARD_LOST, Findings
from smartgw.kubernetes.importer.items import Item
from smartgw.kubernetes.importer.nginx_options import CLASS_ANNOTATIONS, GUARDS, difference, is_true
from smartgw.kubernetes.objects import Fields, Manifest, Objects

WORKLOADS: Final = ("Deployment", "DaemonSet", "StatefulSet")
NOT_CARRIED_OVER: Final = "NotCarriedOver"

_PROGRAM: Final = re.compile(r"nginx-ingress-controller|ingress-nginx/controller")
_NAMES_CONFIG_MAP: Final = re.compile(r"(add|proxy-set)-headers|--(tcp|udp)-services-configmap")
_SERVICE_FIELDS: Final = (
    "type",
    "loadBalancerIP",
    "loadBalancerClass",
    "loadBalancerSourceRanges",
    "externalTrafficPolicy",
)
_BOOKKEEPING: Final = re.compile(
    r"(.*\.)?(helm\.sh|app\.kubernetes\.io|fluxcd\.io|argoproj\.io|cattle\.io|prometheus\.io)/.*"
    r"|.*/(ip-allocated-from-pool|neg-status)|app|chart|component|heritage|release"
)
"""The labels and annotations with which tools track the old Service."""
_EXCLUSIVE: Final = re.compile(r"(ips?|ipv[46]|-id|name|-allocations|addresses)$", re.IGNORECASE)
"""The Service's fields and annotations that claim an address, a DNS name or a load balancer."""
_TRUSTED_PROXIES: Final = "proxy.trusted_proxies"
_PROXY_PROTOCOL: Final = "listen.proxy_protocol"


class Controller:
    """An instance of ingress-nginx. Takes each option that it carries over, and reports the rest.

    Attributes:
        classes: the IngressClasses that select this instance.
        legacy_class: the name that selects it without an IngressClass.
        values: the entry of `controller.classes`.
        settings: the gateway settings that it needs, by dotted name.
    """

    def __init__(
        self, workload: Item, container: Fields, items: list[Item], findings: Findings
    ) -> None:
        self.source = workload.source
        self.classes: list[str] = []
        self.legacy_class = ""
        self.values: dict[str, Any] = {}
        self.settings: dict[str, Any] = {}
        self._labels = workload.manifest.spec["template"].get("metadata", {}).get("labels", {})
        self._container = container
        self._findings = findings
        self._config_maps = {
            f"{item.source.namespace}/{item.source.name}": item
            for item in items
            if item.source.kind == "ConfigMap"
        }
        self._unread = _arguments(container, self.source.namespace)
        self._lost_guards: list[str] = []
        self._is_behind_proxy = False

    def read(self, objects: Objects) -> None:
        self._findings.include(self.source)
        self._read_config_map()
        self._read_classes(objects)
        self._read_annotations()
        self._read_service(objects)
        self._read_settings()
        self._read_proxies()
        self._report_unread()

    def lost_guards(self, ingress: Manifest) -> Iterator[str]:
        """Yield what protects an Ingress today, but would not with the new values."""
        yield from self._lost_guards
        names = (*ingress.annotations, *self.values["annotations"])
        filters_clients = any(name.endswith("-source-range") for name in names)
        if filters_clients and self._is_behind_proxy and _TRUSTED_PROXIES not in self.settings:
            yield "the client addresses that its source ranges need"

    def _note(self, message: str, reason: str | None = None) -> None:
        self._findings.add(self.source, message, reason)

    def _flag(self, name: str, default: str = "false") -> bool:
        return is_true(self._unread.pop(name, default))

    def _data(self, reference: str) -> dict[str, str] | None:
        item = self._config_maps.get(reference)
        return None if item is None else item.fields.get("data", {})

    def _read_config_map(self) -> None:
        reference = self._unread.pop("--configmap", "")
        data = self._data(reference)
        if reference and data is None:
            message = f"ConfigMap {reference} is not in the input, and may restrict access; add it"
            self._note(message, NOT_CARRIED_OVER)
        options = (data or {}) | self._unread
        self._unread = {name: value.strip() for name, value in options.items() if value.strip()}
        for mount in self._container.get("volumeMounts", ()):
            if mount["mountPath"].startswith("/etc/nginx/template"):
                self._note("the custom nginx template is not carried over", GUARD_LOST)
                self._lost_guards.append("the custom nginx template")

    def _read_classes(self, objects: Objects) -> None:
        controller = self._unread.pop("--controller-class", "k8s.io/ingress-nginx")
        self.legacy_class = self._unread.pop("--ingress-class", "nginx")
        by_name = self._flag("--ingress-class-by-name")
        self.classes = [
            name
            for (_, name), manifest in objects.ingress_classes.items()
            if manifest.spec.get("controller") == controller
            or (by_name and name == self.legacy_class)
        ]
        if self._flag("--watch-ingress-without-class"):
            self.values["default"] = True
        if certificate := self._unread.pop("--default-ssl-certificate", ""):
            self.values["defaultCertificate"] = certificate

    def _read_annotations(self) -> None:
        annotations = {"proxy-body-size": "1m"}
        for name in sorted(filter(CLASS_ANNOTATIONS.fullmatch, self._unread)):
            annotations[name.removeprefix("global-")] = self._unread.pop(name)
        if blocked := self._unread.pop("block-cidrs", ""):
            denied = annotations.get("denylist-source-range")
            annotations["denylist-source-range"] = f"{denied},{blocked}" if denied else blocked
        self.values["annotations"] = annotations

    def _is_entry_point(self, service: Manifest) -> bool:
        if service.source.namespace != self.source.namespace:
            return False
        selector = service.spec.get("selector")
        if not selector or not selector.items() <= self._labels.items():
            return False
        ports = service.spec.get("ports", ())
        return any(not re.search("webhook|metrics", port.get("name", "")) for port in ports)

    def _read_service(self, objects: Objects) -> None:
        published = self._unread.pop("--publish-service", "")
        services = sorted(
            filter(self._is_entry_point, objects.services.values()),
            key=lambda service: "/".join(service.key) != published,
        )
        if any("hostPort" in port for port in self._container.get("ports", ())):
            self._note("hostPort: not carried over; clients must connect to the class's Service")
        # A load balancer could make an internal class public.
        values: dict[str, Any] = {"type": "ClusterIP"}
        self.values["service"] = values
        if not services:
            self._note("its Service is not in the input, so the class gets no external address")
            return
        service, *others = services
        for other in others:
            self._note(f"{other.source}: not carried over, because a class has only one Service")
        values |= {name: service.spec[name] for name in _SERVICE_FIELDS if service.spec.get(name)}
        for name, entries in (("annotations", service.annotations), ("labels", service.labels)):
            if kept := {key: entries[key] for key in entries if not _BOOKKEEPING.fullmatch(key)}:
                values[name] = kept
        for name in filter(_EXCLUSIVE.search, (*values, *values.get("annotations", ()))):
            self._note(f"{name}: change or omit this value while {service.source} still uses it")
        self._report_service(service)

    def _report_service(self, service: Manifest) -> None:
        spec = service.spec
        lost = {
            "externalIPs": spec.get("externalIPs"),
            "sessionAffinity": spec.get("sessionAffinity") == "ClientIP",
            "IPv6": "IPv6" in spec.get("ipFamilies", ()),
            "nodePort": spec.get("type") == "NodePort",
        }
        for port in spec["ports"]:
            lost[f"port {port['port']}"] = port["port"] not in (80, 443)
            if port["port"] == 443 and port.get("targetPort") in ("http", 80):
                self._note(
                    f"{service.source} sends plain HTTP to port 443, where the gateways expect "
                    "TLS; remove the annotations that make the load balancer terminate TLS",
                    NOT_CARRIED_OVER,
                )
        for name in filter(lost.get, lost):
            self._note(f"{name} of {service.source}: not carried over")

    def _read_settings(self) -> None:
        if not self._flag("disable-access-log"):
            self.settings["log.access"] = "stdout"
        hsts = {"hsts-max-age": "31536000", "hsts-include-subdomains": "true", "hsts-preload": ""}
        hsts = {name: self._unread.pop(name, default) for name, default in hsts.items()}
        if self._flag("hsts", "true"):
            self._unread |= {name: value for name, value in hsts.items() if value}
        durations = {"hsts-max-age": "certs.hsts_max_age", "keep-alive": "timeouts.keepalive"}
        for name, setting in durations.items():
            if re.fullmatch(r"[1-9][0-9]{0,9}", self._unread.get(name, "")):
                self.settings[setting] = int(self._unread.pop(name))

    def _read_proxies(self) -> None:
        names = ("use-proxy-protocol", "use-forwarded-headers", "enable-real-ip")
        enabled = [name for name in names if self._flag(name)]
        networks = _proxy_networks(self._unread.pop("proxy-real-ip-cidr", ""))
        header = self._unread.pop("forwarded-for-header", "X-Forwarded-For")
        if not enabled:
            return
        self._is_behind_proxy = True
        if "use-proxy-protocol" in enabled:
            self.settings[_PROXY_PROTOCOL] = True
            self._note("use-proxy-protocol: all of the release's load balancers must then send it")
        elif header.lower() != "x-forwarded-for":
            self._note(
                "forwarded-for-header: not carried over; if your proxy also sets X-Forwarded-For, "
                f"list it in settings.{_TRUSTED_PROXIES} or settings.proxy.cdns"
            )
            return
        if networks:
            self.settings[_TRUSTED_PROXIES] = networks
        else:
            self._note(
                f"{', '.join(enabled)}: proxy-real-ip-cidr is invalid or lets any client forge its "
                f"address; list your proxies' networks in settings.{_TRUSTED_PROXIES}",
                NOT_CARRIED_OVER if _PROXY_PROTOCOL in self.settings else None,
            )

    def _report_unread(self) -> None:
        for name, value in sorted(self._unread.items()):
            data = self._data(value) if _NAMES_CONFIG_MAP.fullmatch(name) else None
            message = difference(name, value)
            if message is None or data == {}:
                continue
            label = f"{name} ({', '.join(data)})" if data else name
            is_guard = GUARDS.fullmatch(name)
            self._note(f"{label}: {message}", GUARD_LOST if is_guard else None)
            if is_guard:
                self._lost_guards.append(name)


def read_controllers(items: list[Item], objects: Objects, findings: Findings) -> list[Controller]:
    """Find the instances of ingress-nginx, and report what they would lose."""
    controllers = []
    for item in items:
        if item.source.kind not in WORKLOADS:
            continue
        pod = item.manifest.spec.get("template", {}).get("spec", {})
        for container in pod.get("containers", ()):
            words = _command(container)
            if _PROGRAM.search(" ".join([container.get("image", ""), *words[:1]])):
                controller = Controller(item, container, items, findings)
                controller.read(objects)
                controllers.append(controller)
    return controllers


def merge_settings(controllers: list[Controller], findings: Findings) -> dict[str, Any]:
    """Return the settings that all instances agree on, and take the others away from them."""
    merged: dict[str, Any] = {}
    for controller in controllers:
        for name, value in list(controller.settings.items()):
            if all(other.settings.get(name) == value for other in controllers):
                section, key = name.split(".")
                merged.setdefault(section, {})[key] = value
                continue
            del controller.settings[name]
            findings.add(
                controller.source,
                f"settings.{name}: not set to {value}, because it applies to all classes and your "
                "controllers differ; choose one value",
                NOT_CARRIED_OVER if name == _PROXY_PROTOCOL else None,
            )
    return merged


def _command(container: Fields) -> list[str]:
    return [str(word) for word in (*container.get("command", ()), *container.get("args", ()))]


def _arguments(container: Fields, namespace: str) -> dict[str, str]:
    """Return a container's options, with `$(VARIABLE)` expanded as the kubelet does."""
    variables = {"POD_NAMESPACE": namespace}
    for entry in container.get("env", ()):
        if "value" in entry:
            variables[entry["name"]] = str(entry["value"])
        elif "metadata.namespace" in entry.get("valueFrom", {}).get("fieldRef", {}).values():
            variables[entry["name"]] = namespace
    words = [
        re.sub(r"\$\((\w+)\)", lambda match: variables.get(match[1], match[0]), word)
        for word in _command(container)
    ]
    options = {}
    for word, following in pairwise([*words, "-"]):
        name, equals, value = word.lstrip("-").partition("=")
        if word.startswith("-") and name:
            if not equals:
                value = "true" if following.startswith("-") else following
            options[f"--{name}"] = value
    return options


def _proxy_networks(text: str) -> list[str]:
    """Return a list's networks, or none if it is invalid or includes every address."""
    try:
        networks = [ip_network(entry, strict=False) for entry in text.replace(",", " ").split()]
    except ValueError:
        return []
    return list(map(str, networks)) if all(network.prefixlen for network in networks) else []
