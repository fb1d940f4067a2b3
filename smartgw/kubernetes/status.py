"""Computes the status of Gateway API objects."""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from ipaddress import ip_address
from typing import Any, Final

from smartgw.kubernetes.gateway_api import SUPPORTED_FEATURES
from smartgw.kubernetes.model import (
    CONTROLLER_NAME,
    GUARD_NOT_ENFORCED,
    ApplyOutcome,
    ObjectCondition,
    Source,
    Translation,
)
from smartgw.kubernetes.objects import GATEWAY_GROUP, Fields, Manifest, Observed

_OUR_TYPES: Final = frozenset(
    (
        "Accepted",
        "Conflicted",
        "OverlappingTLSConfig",
        "PartiallyInvalid",
        "Programmed",
        "ResolvedRefs",
    )
)
_MAX_MESSAGE: Final = 2_000
_MAX_ADDRESSES: Final = 16
_MAX_PARENTS: Final = 32
_MAX_ANCESTORS: Final = 16


class ObjectStatuses:
    """The statuses that result from applying one translation.

    Args:
        addresses: the IP addresses or hostnames of each Gateway.
        now: the time to record for conditions whose status changes.
    """

    def __init__(
        self,
        translation: Translation,
        outcome: ApplyOutcome,
        *,
        addresses: Mapping[Source, Sequence[str]],
        now: datetime,
        controller_name: str = CONTROLLER_NAME,
    ) -> None:
        self._listeners = translation.listeners
        self._services = translation.services
        self._service_errors = outcome.service_errors
        self._failures = outcome.failures
        self._addresses = addresses
        self._now = now.astimezone(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
        self._controller_name = controller_name
        self._unbound_ports: dict[Source, list[int]] = defaultdict(list)
        for port in translation.ports:
            if port not in outcome.ports:
                self._unbound_ports[port.owner].append(port.port)
        self._verdicts: dict[Source, dict[str | int | None, list[ObjectCondition]]] = {}
        for verdict in translation.verdicts:
            scopes = self._verdicts.setdefault(verdict.source, {})
            scopes.setdefault(verdict.scope, []).append(verdict)

    def of(self, observed: Observed) -> dict[str, Any] | None:
        """Return an object's new status, or None if it needs no update.

        `observed.manifest` must be the one that was translated, because the conditions record its
        generation. The fields and conditions of other controllers are preserved.
        """
        source = observed.manifest.source
        if source.kind in ("HTTPRoute", "GRPCRoute"):
            fields = self._route(observed.manifest, observed.status)
        elif source.kind == "BackendTLSPolicy":
            fields = self._policy(observed.manifest, observed.status)
        elif source.kind == "Gateway" and source in self._verdicts:
            fields = self._gateway(observed.manifest, observed.status)
        elif source.kind == "GatewayClass" and source in self._verdicts:
            fields = self._gateway_class(observed.manifest, observed.status)
        else:
            return None
        if all((observed.status.get(name) or []) == value for name, value in fields.items()):
            return None
        return {**observed.status, **fields}

    def _gateway_class(self, manifest: Manifest, status: Fields) -> Fields:
        return {
            "conditions": self._conditions(manifest, status, self._verdicts[manifest.source][None]),
            "supportedFeatures": [{"name": name} for name in SUPPORTED_FEATURES],
        }

    def _gateway(self, manifest: Manifest, status: Fields) -> Fields:
        source = manifest.source
        scopes = self._verdicts[source]
        addresses = self._addresses.get(source, ())[:_MAX_ADDRESSES]
        unbound = self._unbound_ports.get(source, [])
        failure = self._failures.get(source)
        exhausted = (
            "No port is left for this namespace; enlarge listen.pool (controller.poolSize), or "
            "raise its tenant's listener_ports quota."
        )
        requested = self._services[source].load_balancer_ip
        verdicts = scopes[None]
        if failure is not None:
            verdicts = _failed(verdicts, "Programmed", failure.reason, failure.message)
        elif unbound:
            verdicts = _failed(verdicts, "Programmed", "NoResources", exhausted)
        elif source in self._service_errors:
            verdicts = _failed(verdicts, "Programmed", "NoService", self._service_errors[source])
        elif not addresses:
            message = "The Gateway's Service, in the controller's namespace, has no address yet."
            verdicts = _failed(verdicts, "Programmed", "AddressNotAssigned", message)
        elif requested and requested not in addresses:
            message = f"No load balancer has assigned {requested}; check the Gateway's Service."
            verdicts = _failed(verdicts, "Programmed", "AddressNotUsable", message)
        previous = {entry["name"]: entry for entry in status.get("listeners") or ()}
        listeners = []
        for listener in self._listeners[source]:
            own = scopes[listener.name]
            if failure is not None:
                own = _failed(own, "Programmed", "Pending", failure.message)
            elif listener.port in unbound:
                own = _failed(own, "Programmed", "Pending", exhausted)
            kinds = [{"group": GATEWAY_GROUP, "kind": kind} for kind in listener.kinds]
            listeners.append(
                {
                    "name": listener.name,
                    "supportedKinds": kinds,
                    "attachedRoutes": len(listener.routes.difference(self._failures)),
                    "conditions": self._conditions(manifest, previous.get(listener.name, {}), own),
                }
            )
        return {
            "addresses": [{"type": _address_type(value), "value": value} for value in addresses],
            "conditions": self._conditions(manifest, status, verdicts),
            "listeners": listeners,
        }

    def _route(self, manifest: Manifest, status: Fields) -> Fields:
        failure = self._failures.get(manifest.source)
        pending = []
        for position, verdicts in self._verdicts.get(manifest.source, {}).items():
            verdicts = [entry for entry in verdicts if entry.type != "Warning"]  # only an Event
            if failure is not None:
                verdicts = [entry for entry in verdicts if entry.type != "PartiallyInvalid"]
                if failure.reason == GUARD_NOT_ENFORCED:
                    # A rejection would suggest that the route is closed, but it is still served.
                    verdicts = [
                        replace(entry, ok=True) if entry.reason == "UnsupportedValue" else entry
                        for entry in verdicts
                    ]
                verdicts = _failed(verdicts, "Accepted", failure.reason, failure.message)
            pending.append((manifest.spec["parentRefs"][position], verdicts))
        parents = self._merge(manifest, status.get("parents") or (), "parentRef", pending)
        return {"parents": parents[:_MAX_PARENTS]}

    def _policy(self, manifest: Manifest, status: Fields) -> Fields:
        pending: list[tuple[Fields, list[ObjectCondition]]] = []
        for scope, verdicts in self._verdicts.get(manifest.source, {}).items():
            namespace, _, name = str(scope).partition("/")
            kind = {"group": GATEWAY_GROUP, "kind": "Gateway"}
            pending.append(({**kind, "namespace": namespace, "name": name}, verdicts))
        ancestors = self._merge(manifest, status.get("ancestors") or (), "ancestorRef", pending)
        return {"ancestors": ancestors[:_MAX_ANCESTORS]}

    def _merge(
        self,
        manifest: Manifest,
        current: Iterable[Fields],
        key: str,
        pending: list[tuple[Fields, list[ObjectCondition]]],
    ) -> list[Fields]:
        """Replace our entries in a list that has one for each Gateway, which `key` refers to."""

        def updated(previous: Fields, reference: Fields, verdicts: list[ObjectCondition]) -> Fields:
            return {
                key: reference,
                "controllerName": self._controller_name,
                "conditions": self._conditions(manifest, previous, verdicts),
            }

        # Entries keep their positions, or two controllers would reorder the list forever.
        entries = []
        for entry in current:
            if entry.get("controllerName") != self._controller_name:
                entries.append(entry)
            elif found := next((pair for pair in pending if pair[0] == entry[key]), None):
                pending.remove(found)
                entries.append(updated(entry, *found))
        return entries + [updated({}, *pair) for pair in pending]

    def _conditions(
        self, manifest: Manifest, previous: Fields, verdicts: Iterable[ObjectCondition]
    ) -> list[Fields]:
        """Merge verdicts into the `conditions` of `previous`, keeping their order."""
        conditions = {entry["type"]: entry for entry in previous.get("conditions") or ()}
        obsolete = set(_OUR_TYPES)
        for verdict in verdicts:
            obsolete.discard(verdict.type)
            old = conditions.get(verdict.type, {})
            if old.get("observedGeneration", 0) > manifest.generation:
                continue
            status = str(verdict.ok)
            since = old.get("lastTransitionTime") if old.get("status") == status else None
            conditions[verdict.type] = {
                "type": verdict.type,
                "status": status,
                "reason": verdict.reason,
                "message": verdict.message[:_MAX_MESSAGE],
                "observedGeneration": manifest.generation,
                "lastTransitionTime": since or self._now,
            }
        return [entry for kind, entry in conditions.items() if kind not in obsolete]


def _failed(
    verdicts: list[ObjectCondition], kind: str, reason: str, message: str
) -> list[ObjectCondition]:
    """Make a condition False, unless it already is for a more fundamental reason."""
    return [
        replace(verdict, ok=False, reason=reason, message=message)
        if verdict.type == kind and verdict.ok
        else verdict
        for verdict in verdicts
    ]


def _address_type(address: str) -> str:
    try:
        ip_address(address)
    except ValueError:
        return "Hostname"
    return "IPAddress"
