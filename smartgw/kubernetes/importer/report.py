"""Translates objects from files with the chart values that they need, and reports the results."""

from collections.abc import Iterable, Mapping
from dataclasses import replace
from ipaddress import ip_network
from typing import Any, Final

from smartgw.kubernetes.compiler import compile_site
from smartgw.kubernetes.gateway_api import translate_gateway_api
from smartgw.kubernetes.importer.differences import GENERAL_DIFFERENCES, ingress_differences
from smartgw.kubernetes.importer.findings import Findings
from smartgw.kubernetes.importer.gateway_classes import check_gateway_classes
from smartgw.kubernetes.importer.items import ROUTED_KINDS, Item
from smartgw.kubernetes.importer.nginx import (
    WORKLOADS,
    Controller,
    merge_settings,
    read_controllers,
)
from smartgw.kubernetes.importer.stand_ins import with_stand_in_cas, with_stand_ins
from smartgw.kubernetes.importer.values import (
    class_owners,
    class_values,
    external_networks,
    gateway_values,
    login_hostnames,
    pool_values,
    valid_classes,
)
from smartgw.kubernetes.importer.vendors import check_vendors, lose_guard
from smartgw.kubernetes.ingress import SEPARATOR, translate_ingresses
from smartgw.kubernetes.ingress_classes import CHART_CLASS, Classes
from smartgw.kubernetes.model import DEFAULT_TENANT, Translation, TranslationSettings
from smartgw.kubernetes.objects import ENVOY_GROUP, Objects
from smartgw.kubernetes.references import named_policies
from smartgw_hosts.containers.kubernetes.namespaces import Namespaces

_LISTED_KINDS: Final = (*ROUTED_KINDS, "Gateway")


def report(items: Iterable[Item]) -> dict[str, Any]:
    """Return the result for each object in `objects`, general `differences`, and chart `values`.

    Services, Secrets and named policies that are not among the items are assumed to exist.
    """
    unique: dict[tuple[str, str], Item] = {}
    repeated = []
    for item in items:
        identity = item.group, str(item.source)
        if identity in unique and item.source.kind in (*_LISTED_KINDS, *WORKLOADS):
            repeated.append(identity)
        unique[identity] = item
    findings, values = _check_readable(list(unique.values()))
    for identity in repeated:
        if (source := unique[identity].source) in findings:
            findings.add(source, "is in the input more than once; only the last was checked")
    has_ingresses = any(item.source.kind == "Ingress" for item in unique.values())
    differences = list(GENERAL_DIFFERENCES) if has_ingresses else []
    return {"objects": findings.results(), "differences": differences, "values": values}


def _check_readable(items: list[Item]) -> tuple[Findings, dict[str, Any]]:
    """Check all items but the malformed ones, which are found by bisection.

    The translators rely on the API server's validation, whereas files can contain anything.
    """
    findings, values = _check([])
    readable: list[Item] = []
    malformed: list[Item] = []
    # Objects precede those that they refer to, so that they are not blamed for them.
    batches = [sorted(items, key=lambda item: item.source.kind not in (*_LISTED_KINDS, *WORKLOADS))]
    while batches:
        batch = batches.pop()
        try:
            findings, values = _check(readable + batch)
            readable += batch
        except Exception:  # The error is not reported, because it may quote a Secret.
            if middle := len(batch) // 2:
                batches += batch[middle:], batch[:middle]
            else:
                malformed += batch
    for item in malformed:
        message = "cannot be read; find the mistake with `kubectl apply --dry-run=server`"
        findings.add(item.source, message, "Invalid")
    return findings, values


def _check(items: list[Item]) -> tuple[Findings, dict[str, Any]]:
    findings = Findings()
    # `check_vendors` reports Envoy Gateway's policies, which would hide the routes' other problems.
    native = [item for item in items if item.is_native and item.group != ENVOY_GROUP]
    # The data of a Secret that SOPS has encrypted cannot be checked.
    objects = Objects.of(
        item.manifest
        for item in native
        if item.source.kind != "Secret" or "sops" not in item.document
    )
    objects = with_stand_in_cas(objects)
    controllers = read_controllers(items, objects, findings)
    settings = merge_settings(controllers, findings)
    owners = class_owners(controllers, objects, findings)
    classes = class_values(owners, objects, findings)
    allowed = gateway_values(objects)
    networks = external_networks(items, objects, findings)
    policy = TranslationSettings(
        external_networks=tuple(map(ip_network, networks)),
        classes=valid_classes(classes, findings),
        gateway_annotations=tuple(allowed.get("gatewayAnnotations", ())),
        gateway_labels=tuple(allowed.get("gatewayLabels", ())),
        gateway_addresses=tuple(allowed.get("gatewayAddresses", ())),
    )
    reserved = login_hostnames(objects, Classes(objects, policy))
    grants = [f"{namespace}={','.join(hostnames)}" for namespace, hostnames in reserved.items()]
    policy = replace(policy, namespaces=Namespaces(grants))
    _check_ingresses(objects, policy, owners, findings)
    completed = with_stand_ins(objects, findings)
    check_gateway_classes(items, objects, findings)
    check_vendors(items, completed, findings)
    _check_gateway_api(completed, policy, findings)
    for item in native:
        if item.source.kind in _LISTED_KINDS:
            findings.include(item.source)
    controller = {
        "enabled": True,
        "classes": classes,
        **allowed,
        **pool_values(objects, len(classes), findings),
    }
    values: dict[str, Any] = {"controller": controller, "settings": settings}
    if networks:
        values["agent"] = {"externalNetworks": networks}
    if reserved:
        values.setdefault("agent", {})["namespaces"] = reserved
    return findings, values


def _check_ingresses(
    objects: Objects,
    policy: TranslationSettings,
    owners: Mapping[str, Controller],
    findings: Findings,
) -> None:
    _record(translate_ingresses(objects, policy, offline=True), policy, findings)
    classes = Classes(objects, policy)
    for ingress in objects.ingresses.values():
        for message in ingress_differences(ingress):
            findings.add(ingress.source, message)
        for annotation in classes.combined_annotations(ingress):
            findings.add(
                ingress.source,
                f"{annotation} adds to the default of its class instead of replacing it; to exempt "
                "this Ingress, move the default from controller.classes to the other Ingresses",
            )
        name = classes.name_of(ingress)
        if name is None:
            findings.add(
                ingress.source,
                "has no class, so its controller's settings were not checked; it is served only "
                "if you set ingressClassName, or `default` for one of controller.classes",
            )
        elif name not in (*policy.classes, CHART_CLASS):
            findings.add(ingress.source, f"the values of its class {name} are invalid", "Invalid")
        elif owner := owners.get(name):
            for guard in owner.lost_guards(ingress):
                lose_guard(ingress, f"{guard} (see {owner.source})", findings)


def _check_gateway_api(objects: Objects, policy: TranslationSettings, findings: Findings) -> None:
    routes = [*objects.http_routes.values(), *objects.grpc_routes.values()]
    names = {(DEFAULT_TENANT, name): False for route in routes for name in named_policies(route)}
    policy = replace(policy, named_policies=names)
    translation = translate_gateway_api(objects, policy)
    _record(translation, policy, findings)
    served = {rule.source for site in translation.sites for rule in site.rules}
    for route in routes:
        if route.source not in served:
            findings.add(route.source, "no listener of a Gateway would serve it", "NotAttached")


def _record(translation: Translation, policy: TranslationSettings, findings: Findings) -> None:
    """Record the problems of a translation. An object is rejected even if only a part fails."""
    verdicts = list(translation.verdicts)
    for site in translation.sites:
        verdicts += compile_site(site, policy).failures.values()
    for verdict in verdicts:
        is_problem = not verdict.ok and verdict.type in ("Accepted", "ResolvedRefs", "Warning")
        if is_problem or verdict.type == "PartiallyInvalid":
            reason = None if verdict.type == "Warning" else verdict.reason
            is_listener = verdict.source.kind == "Gateway" and verdict.scope
            prefix = f"listener {verdict.scope}: " if is_listener else ""
            is_list = verdict.source.kind == "Ingress"
            for message in verdict.message.split(SEPARATOR) if is_list else [verdict.message]:
                findings.add(verdict.source, prefix + message, reason)
