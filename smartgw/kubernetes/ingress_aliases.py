"""Expands `server-alias` and `from-to-www-redirect` into ordinary rules of Ingresses."""

from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from typing import Final

from smartgw.base.hostnames import is_hostname
from smartgw.kubernetes.annotations import PREFIX, is_enabled
from smartgw.kubernetes.model import Source, TranslationSettings
from smartgw.kubernetes.objects import Fields, Manifest

REDIRECT_TO: Final = "redirectTo"
"""The field of an added rule that contains the hostname to redirect to."""
CHALLENGE_PATH: Final = "/.well-known/acme-challenge/"

_ALIAS: Final = "server-alias"
_WWW: Final = "from-to-www-redirect"
_MAX_ALIASES: Final = 32
"""The limit for each hostname, because an alias repeats all of its paths."""
_MALFORMED: Final = (AttributeError, LookupError, TypeError)
"""The errors from a malformed Ingress, which the translator rejects later."""


def expand_aliases(
    manifests: list[Manifest], policy: TranslationSettings
) -> list[tuple[Manifest, list[str]]]:
    """Return each Ingress with the rules for its additional hostnames, and its warnings.

    An alias is added to every Ingress of its hostname, because it would otherwise bypass the guards
    on their paths.
    """
    users = defaultdict[tuple[str, str], dict[Source, list[Fields]]](dict)
    hostnames = defaultdict[Source, list[str]](list)
    for manifest in manifests:
        source = manifest.source
        with suppress(*_MALFORMED):
            for rule in manifest.spec.get("rules") or ():
                host = rule.get("host")
                if host and policy.allows_hostname(source.namespace, host) and not _solves(rule):
                    users[policy.tenant(source.namespace), host].setdefault(source, []).append(rule)
                    hostnames[source].append(host)
    added = defaultdict[Source, list[tuple[str, Fields]]](list)
    warnings = defaultdict[Source, list[str]](list)
    targets: dict[tuple[str, str], str] = {}
    counts = Counter[tuple[str, str]]()
    for manifest in manifests:
        source = manifest.source
        tenant = policy.tenant(source.namespace)
        for annotation, alias, host in _requested(manifest, hostnames[source]):
            if targets.get((tenant, alias)) == host:
                continue
            sharing = users[tenant, host] if annotation == _ALIAS else {}
            if (tenant, alias) in users or (tenant, alias) in targets:
                problem = "it already has rules"
            elif not is_hostname(alias.replace("*.", "x.", 1)):
                problem = "it is not a hostname"
            elif counts[tenant, host] >= _MAX_ALIASES:
                problem = f"{host} already has {_MAX_ALIASES} aliases"
            elif any(other.namespace != source.namespace for other in sharing):
                problem = f"another namespace also serves {host}"
            else:
                targets[tenant, alias] = host
                counts[tenant, host] += 1
                for user, rules in (sharing or {source: [{REDIRECT_TO: host}]}).items():
                    added[user] += [(host, {**rule, "host": alias}) for rule in rules]
                continue
            warnings[source].append(f"{PREFIX}{annotation}: {alias} is ignored, because {problem}")
    return [(_with_rules(each, added[each.source]), warnings[each.source]) for each in manifests]


def _solves(rule: Fields) -> bool:
    """Return whether a rule only answers ACME challenges, so it must not displace an alias."""
    paths = (rule.get("http") or {}).get("paths") or [{}]
    return all((item.get("path") or "").startswith(CHALLENGE_PATH) for item in paths)


def _requested(manifest: Manifest, hostnames: list[str]) -> Iterator[tuple[str, str, str]]:
    """Yield the annotation, the additional hostname and the hostname that it stands for."""
    aliases = manifest.annotations.get(PREFIX + _ALIAS, "").lower().replace(",", " ").split()
    if hostnames:
        for alias in aliases[: _MAX_ALIASES + 1]:
            yield _ALIAS, alias, hostnames[0]
    if is_enabled(manifest, _WWW):
        for host in hostnames:
            if "*" not in host:
                yield _WWW, host[4:] if host.startswith("www.") else f"www.{host}", host


def _with_rules(manifest: Manifest, added: list[tuple[str, Fields]]) -> Manifest:
    """Add rules, each of which falls back to the certificate of the hostname that it stands for."""
    if not added:
        return manifest
    spec = {**manifest.spec, "rules": [*manifest.spec["rules"], *(rule for _, rule in added)]}
    with suppress(*_MALFORMED):
        tls = list(spec.get("tls") or ())
        items = {host: item for item in reversed(tls) for host in item.get("hosts") or ()}

        def item_for(host: str) -> Fields | None:
            return items.get(host) or items.get("*." + host.partition(".")[2])

        for host, rule in added:
            if (item := item_for(host)) and not item_for(rule["host"]):
                tls.append({**item, "hosts": [rule["host"]]})
        spec["tls"] = tls
    return replace(manifest, spec=spec)
