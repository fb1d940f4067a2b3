"""Builds Ingresses and the objects that they refer to."""

from collections.abc import Iterable, Mapping
from itertools import count
from time import gmtime, strftime
from typing import Any

import bcrypt

from smartgw.kubernetes.annotations import PREFIX
from smartgw.kubernetes.objects import KINDS, Fields, Objects, parse
from tests.support.kubernetes.scenarios import expand

Object = dict[str, Any]

CLASS_NAME = "ours"
HOST = "shop.example"
_ages = count(1_000_000_000)


def ingress(
    name: str,
    paths: Mapping[str, str],
    annotations: Mapping[str, str] | None = None,
    *,
    host: str | None = HOST,
    namespace: str = "shop",
    path_type: str = "Prefix",
    **spec: Any,
) -> Object:
    """Return an Ingress that is newer than all earlier ones.

    Args:
        paths: the Service for each path, whose port is named `http`.
        annotations: a name without a slash gets the prefix of ingress-nginx.
    """
    metadata = {
        "namespace": namespace,
        "name": name,
        "creationTimestamp": strftime("%Y-%m-%dT%H:%M:%SZ", gmtime(next(_ages))),
        "annotations": {
            key if "/" in key else PREFIX + key: value for key, value in (annotations or {}).items()
        },
    }
    entries = [
        {"path": path, "pathType": path_type, "backend": backend(service)}
        for path, service in paths.items()
    ]
    rules = [{"host": host, "http": {"paths": entries}}] if paths else []
    spec = {"ingressClassName": CLASS_NAME, "rules": rules, **spec}
    return {"kind": "Ingress", "metadata": metadata, "spec": spec}


def backend(service: str) -> Object:
    return {"service": {"name": service, "port": {"name": "http"}}}


def service(name: str, namespace: str = "shop", port: int = 80) -> Object:
    metadata = {"namespace": namespace, "name": name}
    spec = {"ports": [{"name": "http", "port": port}]}
    return {"kind": "Service", "metadata": metadata, "spec": spec}


def secret(name: str, data: Mapping[str, str], namespace: str = "shop") -> Object:
    metadata = {"namespace": namespace, "name": name}
    return {"kind": "Secret", "metadata": metadata, "stringData": dict(data)}


def tls_secret(name: str, hostname: str, namespace: str = "shop") -> Object:
    short = {"kind": "Secret", "namespace": namespace, "name": name, "certificate": [hostname]}
    return expand(short, controller="", endpoint_of=lambda _: {})


def password_hash(password: str) -> str:
    """Return a hash as `htpasswd -B` writes it."""
    return bcrypt.hashpw(password.encode(), bcrypt.gensalt(4)).decode().replace("$2b$", "$2y$")


def objects_of(items: Iterable[Fields]) -> Objects:
    """Parse complete API objects, skipping the kinds that the controller does not read."""
    return Objects.of(parse(item["kind"], item).manifest for item in items if item["kind"] in KINDS)
