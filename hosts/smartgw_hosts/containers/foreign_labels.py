"""Finds the Traefik and Caddy labels whose effect a container's own labels do not reproduce.

Any label that is not known to be harmless counts, because it may restrict access.
"""

import re
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence, Set
from typing import Final

from smartgw_hosts.containers.model import Labels
from smartgw_hosts.protocol.ids import safe_repr

_FOREIGN: Final = re.compile(r"traefik\.|caddy(?:_\d+)?(?:\.|$)")
_NAMED: Final = re.compile(r"traefik\.http\.(routers|services|middlewares)\.([^.]+)\.(.+)")
_HARMLESS: Final = re.compile(
    r"traefik\.(?:enable|docker\.network)"
    r"|routers\.(?:tls|tls\.certresolver|tls\.domains.*|observability\..*)"
    r"|middlewares\.(?:compress|redirectscheme|retry)(?:\..*)?"
    r"|services\.loadbalancer\.healthcheck\.(?:interval|timeout)"
    r"|caddy\.encode"
)
_PUBLIC_ENTRY_POINT: Final = re.compile(r"https?|web(?:[-_]?secured?)?")
_MATCHER: Final = re.compile(r"(Host|PathPrefix)\(([^()]*)\)")
_SIMPLE_RULE: Final = re.compile(
    r"Host(?:\|\|Host)*"
    r"|\(?(?:Host|\(Host(?:\|\|Host)*\))(?:&&(?:PathPrefix|\(PathPrefix(?:\|\|PathPrefix)*\)))?\)?"
)
"""A rule, without its arguments, that matches any of some prefixes on any of some hostnames."""
_CADDY_UPSTREAMS: Final = re.compile(r"\{\{ *upstreams(?: +(\d+))? *\}\}")
_ENTRY_POINT_GUARD: Final = re.compile(
    r"(?:--|\btraefik_)entrypoints[._]([\w-]{1,64})[._]http[._](?:middlewares|tls[._]options)"
)


def find_guarded_entry_points(settings: Iterable[str]) -> set[str]:
    """Return the entry points with middlewares or TLS options in Traefik's flags and variables."""
    return {name for text in settings for name in _ENTRY_POINT_GUARD.findall(text.lower())}


def uses_traefik(labels: Mapping[str, str]) -> bool:
    """Return whether the labels ask Traefik to serve a container."""
    is_disabled = labels.get("traefik.enable", "").lower() == "false"
    return not is_disabled and any(label.lower().startswith("traefik.") for label in labels)


def find_untranslated(
    labels: Mapping[str, str], ours: Sequence[Labels], guarded_entry_points: Set[str]
) -> list[str]:
    """Describe everything in other proxies' labels that would be lost, without their values."""
    defined = {(named[1], named[2]) for label in labels if (named := _NAMED.match(label.lower()))}
    lost = [
        f"the middlewares or TLS options of Traefik's entry point {safe_repr(name)}"
        for name in sorted(guarded_entry_points)
        if uses_traefik(labels) and _uses_entry_point(name, labels, defined)
    ]
    options = defaultdict[str, set[str]](set)
    # Middlewares go first, because they hold most guards and a long list gets truncated.
    for label in sorted(labels, key=lambda label: ("middlewares" not in label, label)):
        if _FOREIGN.match(label.lower()):
            option = re.sub(r"^caddy_\d+", "caddy", _NAMED.sub(r"\1.\3", label.lower()))
            options[option].update(_items(labels[label].lower()))
            if not _is_translated(option, labels[label], ours, defined):
                lost.append(safe_repr(label))
    is_routed = bool(defined) or "true" in options["traefik.enable"]
    if is_routed and not options["routers.rule"] and not any(each.hostnames for each in ours):
        lost.append("Traefik's defaultRule (set smartgw.hostnames)")
    if options["routers.entrypoints"] in ({"http"}, {"web"}):
        lost.append("plain HTTP without a redirect (run: smartgw apps set APP --plain-http yes)")
    return lost


def _uses_entry_point(name: str, labels: Mapping[str, str], defined: set[tuple[str, str]]) -> bool:
    lowered = {label.lower(): value.lower() for label, value in labels.items()}
    # A router uses all entry points unless it lists some, and so does the implicit router.
    listed = [
        lowered.get(f"traefik.http.routers.{router}.entrypoints") or name
        for kind, router in defined
        if kind == "routers"
    ]
    return not listed or any(name in _items(text) for text in listed)


def _is_translated(
    option: str, value: str, ours: Sequence[Labels], defined: set[tuple[str, str]]
) -> bool:
    """Check one label. `option` is its name without that of a router, service or middleware."""
    names = [name.removesuffix("@docker") for name in _items(value.lower())]
    match option:
        case "routers.rule":
            is_translated = _serves_rule(value, ours)
        case "routers.entrypoints":
            is_translated = all(map(_PUBLIC_ENTRY_POINT.fullmatch, names))
        case "routers.service":
            is_translated = not any("@" in name for name in names)
        case "routers.middlewares" | "middlewares.chain.middlewares":
            is_translated = all(("middlewares", name) in defined for name in names)
        case "middlewares.stripprefix.prefixes":
            stripped = {each.path for each in ours if each.strip_path}
            is_translated = {path.rstrip("/") for path in _items(value)} <= stripped
        case "services.loadbalancer.server.port":
            is_translated = any(str(each.port) == value for each in ours)
        case "services.loadbalancer.server.scheme":
            schemes = ("https" if each.tls else "h2c" if each.http2 else "http" for each in ours)
            is_translated = value in schemes
        case "services.loadbalancer.healthcheck.path":
            is_translated = any(each.health_path == value for each in ours)
        case "services.loadbalancer.passhostheader":
            is_translated = names == ["true"] or any(each.host_header for each in ours)
        case "caddy":
            is_translated = all(_serves(name, "/", ours) for name in names)
        case "caddy.reverse_proxy" if upstreams := _CADDY_UPSTREAMS.fullmatch(value):
            is_translated = any(str(each.port) == (upstreams[1] or "80") for each in ours)
        case _:
            is_translated = bool(_HARMLESS.fullmatch(option))
    return is_translated


def _serves_rule(rule: str, ours: Sequence[Labels]) -> bool:
    if not _SIMPLE_RULE.fullmatch("".join(_MATCHER.sub(r"\1", rule).split())):
        return False
    arguments: dict[str, list[str]] = {"Host": [], "PathPrefix": []}
    for matcher, text in _MATCHER.findall(rule):
        arguments[matcher] += _items(text)
    hostnames = {name.lower() for name in arguments["Host"]}
    paths = set(arguments["PathPrefix"]) or {"/"}
    return all(_serves(hostname, path, ours) for hostname in hostnames for path in paths)


def _serves(hostname: str, path: str, ours: Sequence[Labels]) -> bool:
    apps = {each.app for each in ours if hostname in each.hostnames}
    return any(each.app in apps and each.path.rstrip("/") == path.rstrip("/") for each in ours)


def _items(text: str) -> list[str]:
    return re.findall(r'[^\s,`"]+', text)
