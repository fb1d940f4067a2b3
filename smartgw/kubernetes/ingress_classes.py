"""Decides which Ingress classes are served, at which address, and with which defaults."""

from collections.abc import Iterable
from dataclasses import replace
from typing import Final

from pydantic import ValidationError

from smartgw.kubernetes.annotations import PREFIX, is_canary
from smartgw.kubernetes.gateways import listener_name
from smartgw.kubernetes.load_balancers import is_reserved_key
from smartgw.kubernetes.model import IngressClass, Port, ServiceOptions, Source, TranslationSettings
from smartgw.kubernetes.objects import OBJECT_NAME, Manifest, Objects

CHART_CLASS: Final = "smartgw"

_CLASS_ANNOTATION: Final = "kubernetes.io/ingress.class"
_DEFAULT_CLASS_ANNOTATION: Final = "ingressclass.kubernetes.io/is-default-class"
_SOLVER_LABEL: Final = "acme.cert-manager.io/http01-solver"
_ALLOWLISTS: Final = ("allowlist-source-range", "whitelist-source-range")
_CUMULATIVE: Final = {
    "configuration-snippet": "\n",
    "server-snippet": "\n",
    "denylist-source-range": ",",
}
"""The defaults that an Ingress adds to, and their separators."""
_BASIC_AUTH: Final = ("auth-type", "auth-secret", "auth-secret-type", "auth-realm")


class Classes:
    """The classes that the operator lists, and those that name our controller.

    They never depend on Ingresses, because their authors must not decide what is public.
    """

    def __init__(self, objects: Objects, policy: TranslationSettings) -> None:
        self.served = dict(policy.classes)
        marked = []
        for (_, name), manifest in sorted(objects.ingress_classes.items()):
            if manifest.spec.get("controller") == policy.controller_name:
                self.served.setdefault(name, IngressClass())
            is_marked = manifest.annotations.get(_DEFAULT_CLASS_ANNOTATION) == "true"
            if is_marked and name in self.served:
                marked.append(name)
        defaults = [name for name, settings in self.served.items() if settings.default] or marked
        # Among several defaults, the shared address is the most likely to be public.
        self._default = min(defaults, key=lambda name: self.owner(name) is None, default=None)

    def name_of(self, ingress: Manifest) -> str | None:
        """Return the class that an Ingress names, or else the default class."""
        return class_of(ingress) or self._default

    def settings(self, name: str | None) -> IngressClass:
        return self.served.get(name or CHART_CLASS) or IngressClass()

    def owner(self, name: str | None) -> Source | None:
        """Return a class as the owner of its address, or None if it uses the shared address."""
        if name is None or not has_own_address(name, self.settings(name)):
            return None
        return Source("IngressClass", namespace="", name=name)

    def with_defaults(self, ingress: Manifest) -> Manifest:
        """Return an Ingress with those annotations of its class that it does not override."""
        own = dict(ingress.annotations)
        global_auth = own.pop(PREFIX + "enable-global-auth", "").strip().lower()
        defaults = self.settings(self.name_of(ingress)).annotations
        # A canary uses its primary's annotations, and a CA cannot pass any guard.
        if is_canary(ingress) or ingress.labels.get(_SOLVER_LABEL) == "true":
            defaults = {}
        overridden = {name for name in defaults if own.get(PREFIX + name, "").strip()}
        if any(own.get(PREFIX + name, "").strip() for name in _ALLOWLISTS):
            overridden.update(_ALLOWLISTS)
        if own.get(PREFIX + "auth-url", "").strip() or global_auth in ("false", "f", "0"):
            overridden.update(filter(_is_external_auth, defaults))
        inherited = {PREFIX + name: defaults[name] for name in defaults if name not in overridden}
        # An Ingress that sets a header must not thereby drop the class's `deny`.
        for name, separator in _CUMULATIVE.items():
            if name in overridden:
                inherited[PREFIX + name] = defaults[name] + separator + own[PREFIX + name]
        return replace(ingress, annotations=own | inherited)

    def combined_annotations(self, ingress: Manifest) -> list[str]:
        """Return the annotations of an Ingress that are added to a default of its class."""
        combined = self.with_defaults(ingress).annotations
        own = {name: ingress.annotations.get(PREFIX + name, "") for name in _CUMULATIVE}
        return [name for name in own if own[name].strip() and own[name] != combined[PREFIX + name]]


def read_classes(arguments: Iterable[str]) -> dict[str, IngressClass]:
    """Parse arguments of the form NAME or NAME=JSON. Raises ValueError."""
    classes = {}
    for argument in arguments:
        name, _, text = argument.partition("=")
        if name in classes or not OBJECT_NAME.fullmatch(name):
            raise ValueError(f"{name!r} must be the name of an IngressClass, and appear only once")
        try:
            classes[name] = IngressClass.model_validate_json(text or "{}")
        except ValidationError as error:
            first = error.errors()[0]
            location = ".".join(map(str, (name, *first["loc"])))
            raise ValueError(f"{location}: {first['msg']}") from None
        _check_settings(name, classes[name])
    if sum(settings.default for settings in classes.values()) > 1:
        raise ValueError("only one class can be the default")
    return classes


def _check_settings(name: str, settings: IngressClass) -> None:
    service = settings.service
    if service != ServiceOptions() and not has_own_address(name, settings):
        raise ValueError(f"{name}.service: remove it, or set the address to own")
    if service != ServiceOptions() and service.type is None:
        raise ValueError(f"{name}.service: set its type, such as LoadBalancer")
    if reserved := ", ".join(filter(is_reserved_key, service.labels | service.annotations)):
        raise ValueError(f"{name}.service: remove the reserved keys {reserved}")
    if any("/" in key for key in settings.annotations):
        raise ValueError(f"{name}.annotations: use the names without the prefix {PREFIX}")


def class_of(ingress: Manifest) -> str | None:
    """Return the class that an Ingress names, if any."""
    name: str | None = ingress.spec.get("ingressClassName")
    return name or ingress.annotations.get(_CLASS_ANNOTATION) or None


def has_own_address(name: str, settings: IngressClass) -> bool:
    return name != CHART_CLASS if settings.address is None else settings.address == "own"


def class_listener(owner: Source) -> str:
    """Return the named listener of a class, which serves both of its ports."""
    return listener_name(owner, "class")


def class_ports(owner: Source) -> tuple[Port, Port]:
    listener = class_listener(owner)
    return Port(owner, 80, listener, tls=False), Port(owner, 443, listener, tls=True)


def _is_external_auth(name: str) -> bool:
    is_other = name in _BASIC_AUTH or name.startswith("auth-tls-")
    return name.startswith("auth-") and not is_other
