"""Resolves the references of Gateway API objects to Services and Secrets."""

from collections import defaultdict
from collections.abc import Callable, Collection
from difflib import get_close_matches
from functools import lru_cache

from smartgw.features.certificates.supplied.checks import check_certificate
from smartgw.kubernetes.foreign_policies import applies_to, envoy_guards, gateway_parents
from smartgw.kubernetes.model import (
    FORCE_ANNOTATION,
    Backend,
    BackendOptions,
    Certificate,
    Source,
    TranslationSettings,
)
from smartgw.kubernetes.objects import GATEWAY_GROUP, Fields, Key, Manifest, Objects
from smartgw_hosts.containers.labels import POLICY_LABEL
from smartgw_hosts.protocol.ids import safe_repr
from smartgw_hosts.spelling import is_on


class Invalid(Exception):
    """A part of an object cannot be served. `reason` is the reason for its condition."""

    def __init__(self, reason: str, message: str) -> None:
        super().__init__(message)
        self.reason = reason
        self.message = message


def policy_name(manifest: Manifest) -> str | None:
    """Return the policy that an object names in an annotation or a label. Raises Invalid."""
    names = set()
    for key, value in (*manifest.annotations.items(), *manifest.labels.items()):
        if key == POLICY_LABEL:
            names.add(value)
        elif key.lower().startswith("smartgw") and _resembles_policy(key):
            # Ignoring a misspelled key would leave the object unguarded.
            message = f"{safe_repr(key)} is unknown; did you mean {POLICY_LABEL}?"
            raise Invalid("InvalidPolicy", message)
    if len(names) > 1:
        message = f"the label and the annotation {POLICY_LABEL} differ; remove one of them"
        raise Invalid("InvalidPolicy", message)
    return next(iter(names), None)


def _resembles_policy(key: str) -> bool:
    return bool(get_close_matches(key.lower().removeprefix("smartgw"), ["policy"]))


def named_policies(route: Manifest) -> set[str]:
    """Return the names of our policies that a route or an Ingress uses."""
    names = {route.annotations.get(POLICY_LABEL, ""), route.labels.get(POLICY_LABEL, "")}
    names.update(
        entry["extensionRef"]["name"]
        for rule in route.spec.get("rules") or ()
        for entry in rule.get("filters") or ()
        if entry.get("extensionRef", {}).get("group") == "smartgw.io"
    )
    return names - {""}


def names_unknown_policy(objects: Objects, policy: TranslationSettings) -> bool:
    """Return whether an Ingress or a route names a policy that `policy.named_policies` lacks."""
    return any(
        (policy.tenant(route.source.namespace), name) not in policy.named_policies
        for routes in (objects.ingresses, objects.http_routes, objects.grpc_routes)
        for route in routes.values()
        for name in named_policies(route)
    )


def check_policy(policy: TranslationSettings, namespace: str, name: str) -> None:
    """Raise Invalid unless the objects of a namespace can use a named policy."""
    tenant = policy.tenant(namespace)
    injects_secrets = policy.named_policies.get((tenant, name))
    label = f"policy {safe_repr(name)} of tenant {tenant}"
    if injects_secrets is None:
        raise Invalid(
            "PolicyNotFound", f"{label} does not exist; create it with `smartgw policies create`"
        )
    if injects_secrets:
        message = f"{label} would pass the gateway's secrets to the pods; use another policy"
        raise Invalid("RefNotPermitted", message)


def check_service_policy(service: Manifest, policies: Collection[str | None]) -> None:
    """Raise Invalid if a rule with these policies would bypass the policy of a Service."""
    required = policy_name(service)
    if required is not None and required not in policies:
        raise Invalid(
            "RefNotPermitted",
            f"{service.source} requires policy {safe_repr(required)}; set the same "
            f"{POLICY_LABEL} on this object",
        )


class References:
    """Looks up referenced objects, and checks that the referring object may use them."""

    def __init__(
        self,
        objects: Objects,
        policy: TranslationSettings,
        resolve_backend: Callable[[Key, int, Collection[str], BackendOptions], Backend],
    ) -> None:
        self._resolve_backend = resolve_backend
        self._objects = objects
        self._policy = policy
        self._envoy_guards: dict[str, list[Manifest]] = defaultdict(list)
        for guard in envoy_guards(objects):
            self._envoy_guards[guard.source.namespace].append(guard)
        self._grants: dict[str, list[Manifest]] = defaultdict(list)
        for grant in objects.reference_grants.values():
            self._grants[grant.source.namespace].append(grant)

    def policies(self, route: Manifest, rule: Fields) -> list[str]:
        """Return the policy of a route and those of a rule's filters. Raises Invalid."""
        names = [] if (name := policy_name(route)) is None else [name]
        for entry in rule.get("filters") or ():
            if entry["type"] == "ExtensionRef":
                reference = entry["extensionRef"]
                if (reference["group"], reference["kind"]) != ("smartgw.io", "Policy"):
                    message = "an ExtensionRef must have the group smartgw.io and the kind Policy"
                    raise Invalid("InvalidKind", message)
                names.append(reference["name"])
        for name in names:
            check_policy(self._policy, route.source.namespace, name)
        if not names:
            self._check_envoy_guards(route, rule)
        return list(dict.fromkeys(names))

    def _check_envoy_guards(self, route: Manifest, rule: Fields) -> None:
        """Raise Invalid if Envoy Gateway would guard a rule."""
        # A policy from any other namespace must not be able to take the route down.
        namespaces = {route.source.namespace, *(key[0] for key, _ in gateway_parents(route))}
        for namespace in sorted(namespaces):
            for guard in self._envoy_guards.get(namespace, ()):
                if applies_to(guard, route, rule, self._objects.gateways):
                    fix = f"set {POLICY_LABEL} to a policy that replaces it"
                    raise Invalid("UnsupportedPolicy", f"{guard.source} is not enforced; {fix}")

    def backend(
        self, route: Source, reference: Fields, policies: Collection[str], host_header: str | None
    ) -> Backend:
        """Resolve a backendRef of a rule with these named policies. Raises Invalid."""
        if (kind := _qualified_kind(reference, default="Service")) != "Service":
            raise Invalid("InvalidKind", f"A backend cannot be a {kind}; refer to a Service.")
        namespace, name = self._permitted_key(route, "Service", reference)
        label = f"Service {namespace}/{name}"
        if self._policy.tenant(namespace) != self._policy.tenant(route.namespace):
            raise Invalid("RefNotPermitted", f"{label} belongs to another tenant.")
        options = BackendOptions(http2=route.kind == "GRPCRoute", host_header=host_header)
        return self._resolve_backend((namespace, name), reference.get("port", 0), policies, options)

    def certificate(self, gateway: Source, reference: Fields) -> Certificate:
        """Resolve a certificateRef. Its hostnames are all that it lists. Raises Invalid."""
        if (kind := _qualified_kind(reference, default="Secret")) != "Secret":
            raise Invalid(
                "InvalidCertificateRef", f"A certificate cannot be a {kind}; refer to a Secret."
            )
        namespace, name = self._permitted_key(gateway, "Secret", reference)
        label = f"Secret {namespace}/{name}"
        secret = self._objects.secrets.get((namespace, name))
        if secret is None or secret.spec["type"] != "kubernetes.io/tls":
            raise Invalid(
                "InvalidCertificateRef", f"There is no {label} of type kubernetes.io/tls."
            )
        chain = secret.data.get("tls.crt", b"").decode(errors="replace")
        key = secret.data.get("tls.key", b"").decode(errors="replace")
        force = is_on(secret.annotations.get(FORCE_ANNOTATION, ""))
        try:
            return Certificate(gateway, None, _certificate_names(chain, key), chain, key, force)
        except ValueError as error:
            raise Invalid("InvalidCertificateRef", f"{label} is invalid: {error}") from None

    def _permitted_key(self, source: Source, kind: str, reference: Fields) -> Key:
        """Return the referenced key. This precedes the lookup, which would reveal what exists."""
        namespace = reference.get("namespace") or source.namespace
        name = reference["name"]
        if namespace == source.namespace or any(
            _allows(grant.spec, source, kind, name) for grant in self._grants.get(namespace, ())
        ):
            return namespace, name
        raise Invalid(
            "RefNotPermitted",
            f"{kind} {namespace}/{name} is in another namespace; add a ReferenceGrant there for "
            f"kind {source.kind} in namespace {source.namespace}.",
        )


def _allows(grant: Fields, source: Source, kind: str, name: str) -> bool:
    referrer = (GATEWAY_GROUP, source.kind, source.namespace)
    is_trusted = any(
        (entry.get("group"), entry.get("kind"), entry.get("namespace")) == referrer
        for entry in grant.get("from") or ()
    )
    return is_trusted and any(
        _qualified_kind(entry, default="") == kind and entry.get("name") in (None, name)
        for entry in grant.get("to") or ()
    )


def _qualified_kind(reference: Fields, *, default: str) -> str:
    """Return `KIND.GROUP`, or only the kind for the core group."""
    kind: str = reference.get("kind", default)
    group = reference.get("group")
    return f"{kind}.{group}" if group else kind


# Every change translates all Gateways again, and checking an RSA key takes milliseconds.
@lru_cache(maxsize=2_048)
def _certificate_names(chain: str, key: str) -> tuple[str, ...]:
    return tuple(sorted(check_certificate(chain, key, hostnames=(), listener="any").names))
