"""Translates Gateway API objects: attaches routes to listeners, and groups their rules by site."""

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import chain
from typing import Final

from smartgw.kubernetes.backend_tls import TlsPolicies
from smartgw.kubernetes.backends import BackendResolver
from smartgw.kubernetes.gateways import (
    GatewayListener,
    ValidatedGateway,
    class_rejection,
    condition,
    covering_hostnames,
    gateway_verdicts,
    listener_for,
    read_gateway,
)
from smartgw.kubernetes.limits import TranslationBudget
from smartgw.kubernetes.model import (
    ANY_HOSTNAME,
    ListenerSummary,
    ObjectCondition,
    Port,
    Rule,
    Site,
    Source,
    Translation,
    TranslationSettings,
    covers,
)
from smartgw.kubernetes.objects import GATEWAY_GROUP, Fields, Key, Manifest, Objects
from smartgw.kubernetes.references import Invalid, References
from smartgw.kubernetes.route_rules import RouteRules, translate_rules

SUPPORTED_FEATURES: Final = (
    "BackendTLSPolicy",
    "BackendTLSPolicySANValidation",
    "GRPCRoute",
    "GRPCRouteNamedRouteRule",
    "Gateway",
    "GatewayAddressEmpty",
    "GatewayHTTPListenerIsolation",
    "GatewayPort8080",
    "HTTPRoute",
    "HTTPRoute303RedirectStatusCode",
    "HTTPRoute307RedirectStatusCode",
    "HTTPRoute308RedirectStatusCode",
    "HTTPRouteBackendProtocolH2C",
    "HTTPRouteBackendProtocolWebSocket",
    "HTTPRouteBackendRequestHeaderModification",
    "HTTPRouteDestinationPortMatching",
    "HTTPRouteMethodMatching",
    "HTTPRouteNamedRouteRule",
    "HTTPRouteParentRefPort",
    "HTTPRoutePathRedirect",
    "HTTPRoutePathRewrite",
    "HTTPRoutePortRedirect",
    "HTTPRouteQueryParamMatching",
    "HTTPRouteResponseHeaderModification",
    "HTTPRouteSchemeRedirect",
    "ReferenceGrant",
)
"""The specification's names for the features that we support, sorted as the status requires."""


def translate_gateway_api(objects: Objects, policy: TranslationSettings) -> Translation:
    """Translate the Gateways of our classes and the routes that refer to them."""
    translation = _Translator(objects, policy).translate()
    verdicts = TlsPolicies(objects).verdicts(translation.listeners)
    return translation + Translation(verdicts=tuple(verdicts))


@dataclass(frozen=True, slots=True)
class _Attachment:
    source: Source
    rules: RouteRules


class _Translator:
    def __init__(self, objects: Objects, policy: TranslationSettings) -> None:
        self._objects = objects
        self._policy = policy
        self._references = References(objects, policy, BackendResolver(objects, policy).resolve)
        self._budget = TranslationBudget()
        self._gateways: dict[Key, ValidatedGateway] = {}
        self._verdicts: list[ObjectCondition] = []
        self._hostname_tenants = dict(policy.site_tenants)
        # For each listener and hostname, the attached routes from oldest to newest.
        self._attached: dict[GatewayListener, dict[str, list[_Attachment]]] = defaultdict(dict)
        # The namespaces and their hostnames by listener, tenant and kind. Tenants share no site.
        self._hostnames_of_kind = defaultdict[
            tuple[GatewayListener, str, str], set[tuple[str, str]]
        ](set)
        self._accepted: dict[GatewayListener, set[Source]] = defaultdict(set)

    def translate(self) -> Translation:
        self._read_gateways()
        routes = chain(self._objects.http_routes.values(), self._objects.grpc_routes.values())
        for route in sorted(routes, key=lambda route: route.source.seniority):
            for position, parent in enumerate(route.spec.get("parentRefs") or ()):
                if (gateway := self._gateway_of(route.source, parent)) is not None:
                    self._attach(route, position, parent, gateway)
        gateways = self._gateways.values()
        ports = [(gateway, port) for gateway in gateways for port in gateway.ports]
        return Translation(
            sites=tuple(site for gateway, port in ports for site in self._sites(gateway, port)),
            ports=tuple(port for _, port in ports),
            certificates=tuple(entry for gateway in gateways for entry in gateway.certificates),
            verdicts=tuple(self._verdicts),
            services={each.source: each.service for each in self._gateways.values()},
            listeners={gateway.source: self._summaries(gateway) for gateway in gateways},
        )

    def _read_gateways(self) -> None:
        classes = {
            manifest.source.name: manifest
            for manifest in self._objects.gateway_classes.values()
            if manifest.spec.get("controllerName") == self._policy.controller_name
        }
        for manifest in classes.values():
            error = class_rejection(manifest)
            self._verdicts.append(
                condition(manifest.source, None, "Accepted", error, "The class is valid.")
            )
        manifests = self._objects.gateways.values()
        for manifest in sorted(manifests, key=lambda manifest: manifest.source.seniority):
            gateway_class = classes.get(manifest.spec.get("gatewayClassName", ""))
            if gateway_class is None:
                continue
            try:
                gateway = read_gateway(manifest, gateway_class, self._references, self._policy)
            except (AttributeError, LookupError, TypeError, ValueError) as problem:
                error = Invalid("Invalid", f"The Gateway cannot be read ({problem!r}).")
                gateway = ValidatedGateway(manifest.source, rejection=error)
            self._gateways[manifest.key] = gateway
            self._verdicts += gateway_verdicts(gateway)

    def _gateway_of(self, route: Source, parent: Fields) -> ValidatedGateway | None:
        kind = (parent.get("group", GATEWAY_GROUP), parent.get("kind", "Gateway"))
        if kind != (GATEWAY_GROUP, "Gateway"):
            return None
        return self._gateways.get((parent.get("namespace") or route.namespace, parent["name"]))

    def _attach(
        self, route: Manifest, position: int, parent: Fields, gateway: ValidatedGateway
    ) -> None:
        """Attach a route to the listeners that one parentRef selects, and record its conditions."""
        source = route.source
        tenant = self._policy.tenant(source.namespace)
        error = None
        refusals: list[Invalid] = []
        try:
            hostnames = self._permitted(source, self._select(route, parent, gateway), refusals)
        except Invalid as problem:
            error = problem
            hostnames = {}
        # A route that attaches nowhere still reports whether its references are valid.
        ports = [listener.port for listener in hostnames] or [Port(gateway.source, 80, "", False)]
        by_port = {
            port: translate_rules(route, self._references, port, self._budget)
            for port in set(ports)
        }
        rules = by_port[ports[0]]
        for listener, names in hostnames.items():
            attachment = _Attachment(source, by_port[listener.port])
            for name in names:
                self._hostnames_of_kind[listener, tenant, source.kind].add((source.namespace, name))
                self._attached[listener].setdefault(name, []).append(attachment)
                if listener.served and name != ANY_HOSTNAME:
                    self._hostname_tenants.setdefault(name, tenant)
            if rules.has_valid_rule:
                self._accepted[listener].add(source)
        self._verdicts += _route_verdicts(source, position, rules, error, refusals)

    def _select(
        self, route: Manifest, parent: Fields, gateway: ValidatedGateway
    ) -> list[tuple[GatewayListener, str]]:
        """Return the listeners and hostnames that a parentRef selects. Raises Invalid if none."""
        source = route.source
        listeners = [
            listener
            for listener in gateway.listeners
            if parent.get("sectionName") in (None, listener.name)
            and parent.get("port") in (None, listener.port.port)
        ]
        if not listeners:
            raise Invalid("NoMatchingParent", "No listener has this sectionName and port.")
        namespace = self._objects.namespaces.get(("", source.namespace))
        labels = {} if namespace is None else namespace.labels
        listeners = [
            listener
            for listener in listeners
            if source.kind in listener.kinds and listener.allows_namespace(source.namespace, labels)
        ]
        if not listeners:
            raise Invalid(
                "NotAllowedByListeners",
                f"No listener allows kind {source.kind} from namespace {source.namespace}; "
                "check the Gateway's allowedRoutes.",
            )
        selected = [
            (listener, hostname)
            for listener in listeners
            for name in route.spec.get("hostnames") or (ANY_HOSTNAME,)
            if (hostname := _intersection(listener.hostname, name))
        ]
        if not selected:
            raise Invalid("NoMatchingListenerHostname", "No listener serves the route's hostnames.")
        return list(dict.fromkeys(selected))

    def _permitted(
        self, source: Source, selected: list[tuple[GatewayListener, str]], refusals: list[Invalid]
    ) -> dict[GatewayListener, list[str]]:
        """Return the hostnames that a route may use, and add the errors of the rest to `refusals`.

        Raises:
            Invalid: if no hostname remains, or if a route of the other kind has one of them.
        """
        other_kind = "GRPCRoute" if source.kind == "HTTPRoute" else "HTTPRoute"
        tenant = self._policy.tenant(source.namespace)
        permitted: dict[GatewayListener, list[str]] = {}
        for listener, hostname in selected:
            if message := self._refusal(source, listener, hostname):
                refusals.append(Invalid("HostnameNotPermitted", message))
                continue
            taken = self._hostnames_of_kind.get((listener, tenant, other_kind), ())
            if any(
                (shared := _intersection(hostname, name))
                and self._policy.allows_hostname(namespace, shared)
                and self._policy.allows_hostname(source.namespace, shared)
                for namespace, name in taken
            ):
                raise Invalid(
                    "HostnameConflict",
                    f"An older {other_kind} uses hostname {hostname} on listener {listener.name}; "
                    "give HTTPRoutes and GRPCRoutes different hostnames.",
                )
            permitted.setdefault(listener, []).append(hostname)
        if not permitted:
            raise refusals[0]
        return permitted

    def _refusal(self, source: Source, listener: GatewayListener, hostname: str) -> str:
        """Return why a route may not use a hostname, or an empty string."""
        policy = self._policy
        tenant = policy.tenant(source.namespace)
        if not policy.allows_hostname(source.namespace, hostname):
            return f"The hostname {hostname} is reserved for another namespace."
        if hostname != ANY_HOSTNAME and self._hostname_tenants.get(hostname, tenant) != tenant:
            return f"The hostname {hostname} belongs to another tenant."
        # Otherwise, one tenant could take every unused name on a shared Gateway.
        is_guest = tenant != policy.tenant(listener.port.owner.namespace)
        if is_guest and hostname.startswith("*") and not policy.is_reserved(hostname):
            return (
                f"Only the Gateway's tenant can use the wildcard {hostname}; list exact "
                "hostnames, or have the wildcard reserved for this namespace."
            )
        return ""

    def _sites(self, gateway: ValidatedGateway, port: Port) -> Iterator[Site]:
        listeners = gateway.listeners_by_hostname(port)
        sites: dict[str, tuple[str, tuple[Rule, ...]]] = {}
        for listener in listeners.values():
            for hostname, attachments in self._attached[listener].items():
                if listener.served and listener_for(hostname, listeners) is listener:
                    tenant = self._policy.tenant(attachments[0].source.namespace)
                    sites[hostname] = (tenant, self._rules(listener, hostname, tenant))
        # An empty site keeps a listener's requests away from the routes of a broader listener.
        for hostname in listeners.keys() - sites.keys():
            if any(name in sites for name in covering_hostnames(hostname)):
                sites[hostname] = (self._policy.tenant(gateway.source.namespace), ())
        for hostname, (tenant, rules) in sorted(sites.items()):
            yield Site(
                listener=port.listener,
                hostname=hostname,
                tenant=tenant,
                rules=rules,
                plain_http=not port.tls,
                gateway=gateway.source,
            )

    def _rules(self, listener: GatewayListener, hostname: str, tenant: str) -> tuple[Rule, ...]:
        """Return the rules for a hostname in order of precedence, including those of wildcards."""
        rules: list[Rule] = []
        seen: set[Source] = set()
        for name in covering_hostnames(hostname):
            ranked = []
            for attachment in self._attached[listener].get(name, ()):
                namespace = attachment.source.namespace
                if (
                    attachment.source not in seen
                    and self._policy.tenant(namespace) == tenant
                    and self._policy.allows_hostname(namespace, hostname)
                ):
                    seen.add(attachment.source)
                    ranked += attachment.rules.ranked
            # The sort is stable, so ties go to the oldest route and then to its first rule.
            rules += (rule for _, rule in sorted(ranked, key=lambda entry: entry[0]))
        return tuple(rules)

    def _summaries(self, gateway: ValidatedGateway) -> tuple[ListenerSummary, ...]:
        return tuple(
            ListenerSummary(
                name=listener.name,
                port=listener.port.port,
                kinds=listener.kinds,
                routes=frozenset(self._accepted[listener]),
            )
            for listener in gateway.listeners
        )


def _intersection(first: str, second: str) -> str | None:
    """Return the hostname that matches exactly the names that both match, if there are any."""
    if covers(first, second):
        return second
    return first if covers(second, first) else None


def _route_verdicts(
    source: Source, position: int, rules: RouteRules, error: Invalid | None, refusals: list[Invalid]
) -> Iterator[ObjectCondition]:
    errors = "; ".join(f"rules[{index}]: {entry.message}" for index, entry in rules.invalid.items())
    if error is None and not rules.has_valid_rule:
        error = Invalid(rules.invalid[0].reason, f"No rule is valid: {errors}.")
    message = " ".join(dict.fromkeys(entry.message for entry in refusals))
    message = f"The route is accepted only for some of its hostnames. {message}" if refusals else ""
    message = message or "The route is accepted."
    if rules.mistakes and error is None:
        # Refusing the rule would close paths that it serves today.
        mistakes = "; ".join(dict.fromkeys(rules.mistakes))
        message += f" It misses requests that it seems to cover: {mistakes}"
        yield ObjectCondition(source, position, "Warning", False, "Misspelled", mistakes)
    yield condition(source, position, "Accepted", error, message)
    unresolved = None
    if rules.unresolved:
        message = " ".join(dict.fromkeys(entry.message for entry in rules.unresolved))
        unresolved = Invalid(rules.unresolved[0].reason, message)
    yield condition(source, position, "ResolvedRefs", unresolved, "All references are valid.")
    if errors and error is None:
        # The specification prescribes how this message starts.
        message = f"Dropped Rule(s), whose requests get an error: {errors}."
        yield ObjectCondition(
            source, position, "PartiallyInvalid", True, "UnsupportedValue", message
        )
