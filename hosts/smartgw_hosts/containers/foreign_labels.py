"""Finds the Traefik and Caddy settings whose effect a container's own labels do not reproduce.

A setting that is not known to be harmless counts as a guard, because it may restrict access.
"""

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from itertools import product
from typing import Final, NamedTuple

from smartgw_hosts.containers.model import Labels

_FOREIGN: Final = re.compile(r"(?i)traefik\.|caddy(?:_\d+)?(?:\.|$)")
_NAMED: Final = re.compile(
    r"(?i)traefik\.http\.(routers|services|middlewares)\.([^.]+)\.(?:loadbalancer\.)?"
    # Possible guards get their own names, so that ignoring response headers does not cover them.
    r"((headers\.(?:customrequestheaders|allowedhosts).*|[^.]+).*)"
)
_NOTHING_LOST: Final = re.compile(
    r"traefik\.(?:(?!protocol)[^.]+|docker\..*|swarm\..*)"
    r"|routers\.(?:tls|tls\.certresolver|tls\.domains.*|observability\..*)"
    r"|middlewares\.(?:redirectscheme\..*|retry\..*|stripprefix\.forceslash)"
    r"|services\.healthcheck\.(?:interval|timeout)"
    r"|routers\.(?:entrypoints|middlewares)"  # compared for each router
)
_HARMLESS: Final = {
    r"middlewares\.headers\.accesscontrol": "for CORS, run: smartgw apps set APP --origins ORIGIN",
    # Other request headers may overwrite an identity that a client has forged.
    r"middlewares\.headers\.customrequestheaders\."
    r"(?:x-forwarded-(?:proto|port|host|ssl|scheme)|connection|upgrade)$": (
        "the gateway sets X-Forwarded-Proto and X-Forwarded-Host, and relays WebSockets"
    ),
    r"middlewares\.headers\.(?!customrequestheaders|allowedhosts)|caddy\.header(?!_up)": (
        'add { headers.response.set = { NAME = "VALUE" } } to a policy'
    ),
    r"middlewares\.compress|caddy\.encode": "add { compress = {} } to a policy",
    r"middlewares\.buffering": "add { body_limit = { max_bytes = N } } to a policy",
    r"middlewares\.errors": "the error plugin replaces only the gateway's own error pages",
    r"services\.sticky": "run: smartgw apps set APP --sticky cookie",
    r"services\.healthcheck": "set smartgw.health-path",
    r"services\.passhostheader": "set smartgw.host-header",
    r"routers\.priority": "the longest matching smartgw.path wins",
    r"traefik\.(?:tcp|udp)\.(?:routers|services)\.(?!.*\.tls\.options)": "only HTTP is served",
    r"middlewares\.(?:inflightreq|circuitbreaker|contenttype)|caddy\.(?:log\b|tls$|tls\.dns)"
    r"|services\.(?:serverstransport|responseforwarding|strategy)": "the gateway's defaults apply",
}
"""The options that affect only capacity or response details, with what to use instead."""
_GUARDS: Final = {
    r".*\.basic_?auth": "use a policy with the basic_auth plugin",
    r".*\.forward_?auth": "use a policy with the forward_auth plugin",
    r"middlewares\.ip(?:allow|white)list": "use a policy with the ip_filter plugin",
    r"middlewares\.ratelimit": "use a policy with the rate_limit plugin",
    r"middlewares\.headers": "use a policy with the headers plugin",
    r"middlewares\.redirectregex": "use the redirect plugin",
    r"middlewares\.stripprefix\.": (
        "set smartgw.path to exactly these prefixes and smartgw.strip-path=true, and put the other "
        "paths in a group, such as smartgw.other.path"
    ),
    r"routers\.service": "its requests go to another service, so label that one instead",
    r"routers\.rule": "set smartgw.path, or use rules, because paths apply to all hostnames",
    r"services\.server\.port|traefik\.port|caddy\.reverse_proxy$": "set smartgw.port",
    r"services\.server\.scheme": "set smartgw.https or smartgw.http2",
    r"": "use a policy or rules",
}
_PLAIN_ENTRY_POINTS: Final = frozenset({"http", "web"})
_PUBLIC_ENTRY_POINT: Final = re.compile(r"https?|web(?:[-_]?secured?)?")
"""The names that Traefik's documentation uses. Any other entry point may be private."""
_GUARDED_ENTRY_POINT: Final = re.compile(
    r"(?:--|\btraefik_)entrypoints[._]([\w-]{1,64})(?:[._]http[._](?:middlewares|tls[._]options)"
    r"|(?<!traefik)(?<!metrics)(?<!ping)[._]address[= ](?!0\.0\.0\.0|\[::\])\S+:\d)"
)
_REDIRECT_NAME: Final = re.compile(r"(?i)redir|https|ssl")
_MATCHER: Final = re.compile(r'(Host|HostRegexp|PathPrefix)\(((?:`[^`]*`|"[^"]*"|[\s,])*)\)')
_SIMPLE_RULE: Final = re.compile(
    r"H(?:\|\|H)*|P(?:\|\|P)*|P&&H|\(?(?:H|\(H(?:\|\|H)*\))(?:&&(?:P|\(P(?:\|\|P)*\)))?\)?"
)
"""A rule that matches any of some prefixes (P) on any of some hostnames (H)."""
_CADDY_UPSTREAMS: Final = re.compile(r"\{\{ *upstreams(?: +(\d+))? *\}\}")


class Difference(NamedTuple):
    """A setting that has no effect here. It never contains a label's value, such as a password."""

    name: str
    fix: str
    is_harmless: bool = False


class _Setting(NamedTuple):
    """A label. Its `option` omits the `owner`, which is a router, service or middleware."""

    name: str
    owner: str
    option: str
    value: str


def read_traefik_settings(arguments: Iterable[str], labels: Iterable[str]) -> set[str]:
    """Return the guarded entry points and the middleware labels of Traefik's own container."""
    guarded = _GUARDED_ENTRY_POINT.findall(" ".join(arguments).lower())
    shared = {label for label in labels if label.lower().startswith("traefik.http.middlewares.")}
    return shared | {f"entrypoints.{name}" for name in guarded}


def find_differences(
    labels: Mapping[str, str], ours: Sequence[Labels], traefik: Set[str]
) -> Iterator[Difference]:
    """Yield what would be lost. `traefik` is the result of `read_traefik_settings`."""
    own = [_parse(label, value) for label, value in labels.items() if _FOREIGN.match(label)]
    routers = defaultdict[str, dict[str, str]](dict)
    for each in own:
        if each.option.startswith("routers."):
            routers[each.owner][each.option.removeprefix("routers.")] = each.value
    is_disabled = labels.get("traefik.enable", "").lower() == "false"
    if not is_disabled and any(label.lower().startswith("traefik.") for label in labels):
        fix = "check its files for entry-point middlewares, and for routers to this container"
        yield Difference("traefik.yml", fix, is_harmless=True)
        if not routers and any(each.name == "traefik.tcp.routers" for each in own):
            yield Difference("traefik.tcp", "copy any restrictions of its TCP routers to a policy")
        routers = routers or defaultdict(dict, default={})  # Traefik's implicit router

    # The gateway redirects plain HTTP, so a plain copy of an HTTPS router would get no requests.
    secure = {router.get("rule") for router in routers.values() if not _serves_plain_http(router)}
    unused = {
        name for name, each in routers.items() if _is_plain(each) and each.get("rule") in secure
    }
    own = [
        each for each in own if not (each.owner in unused and each.option.startswith("routers."))
    ]

    # A router or chain can use the middlewares of its own container and of Traefik's.
    used = {
        name for each in own if each.option.endswith(".middlewares") for name in _names(each.value)
    }
    shared = [_parse(label, "") for label in traefik if own and label not in labels]
    middlewares = [each for each in (*own, *shared) if each.option.startswith("middlewares.")]
    for name in used - {each.owner for each in middlewares}:
        yield Difference(name.lower(), "its definition is not visible, so copy it to a policy")
    for each in (*own, *(each for each in shared if each.owner in used)):
        if not _is_translated(each, ours, own):
            fixes = _HARMLESS | _GUARDS
            pattern = next(pattern for pattern in fixes if re.match(pattern, each.option))
            yield Difference(each.name, fixes[pattern], is_harmless=pattern in _HARMLESS)
        for name in set(_hostnames(each)).difference(*(our.hostnames for our in ours)):
            fix = "add a hostname to smartgw.hostnames; an IP address needs the app's hostname '*'"
            yield Difference(name, fix, is_harmless=True)
    for name in _widened_rules(own, ours):
        yield Difference(name, _GUARDS[r"routers\.rule"])

    redirects = {each.owner for each in middlewares if ".redirectscheme." in each.option}
    for name, router in routers.items():
        if _serves_plain_http(router) and redirects.isdisjoint(_names(router.get("middlewares"))):
            fix = "it is redirected to HTTPS unless you run: smartgw apps set APP --plain-http yes"
            yield Difference("plain-http", fix, is_harmless=True)
        if name not in unused:
            yield from _compare_router(name, router, traefik)


def _compare_router(
    name: str, router: Mapping[str, str], traefik: Set[str]
) -> Iterator[Difference]:
    rule = router.get("rule", "")
    if "Host(" not in rule or "HostRegexp(" in rule:
        fix = "set smartgw.hostnames, or for a wildcard run: smartgw apps set APP --hostnames NAME"
        yield Difference(f"{name}.hostnames", fix, is_harmless=True)
    listed = _names(router.get("entrypoints", "").lower())
    if listed and not any(map(_PUBLIC_ENTRY_POINT.fullmatch, listed)):
        fix = "if the entry point is private, use a policy with the ip_filter plugin"
        yield Difference(f"{name}.entrypoints", fix)
    for setting in traefik:
        kind, _, entry_point = setting.partition(".")
        # A router uses all entry points unless it lists some.
        if kind == "entrypoints" and (entry_point in listed or not listed):
            yield Difference(setting, "copy its middlewares, TLS options or address to a policy")


def _parse(label: str, value: str) -> _Setting:
    if named := _NAMED.fullmatch(label):
        option = f"{named[1]}.{named[3]}".lower()
        # A router that names the middleware "Auth" does not get the one called "auth".
        owner = named[2].lower() if option.startswith("routers.") else named[2]
        return _Setting(f"{owner}.{named[4]}".lower(), owner, option, value)
    name = ".".join(label.lower().split(".")[:3])
    return _Setting(name, "", re.sub(r"^caddy_\d+", "caddy", label.lower()), value)


def _widened_rules(own: Sequence[_Setting], ours: Sequence[Labels]) -> set[str]:
    """Return the rules with a hostname that would serve a path that its routers do not match."""
    prefixes = defaultdict[str, tuple[str, ...]](tuple)
    for rule in own:
        for name in _hostnames(rule):
            prefixes[name] += tuple(_arguments(rule.value, "PathPrefix") or ["/"])
    widened = {
        name
        for named, each in product(ours, ours)
        for name in prefixes.keys() & named.hostnames
        if each.app == named.app and not f"{each.path}/".startswith(prefixes[name])
    }
    return {rule.name for rule in own if widened.intersection(_hostnames(rule))}


def _is_plain(router: Mapping[str, str]) -> bool:
    """Return whether a router has only plain HTTP, and at most redirects it, judging by names."""
    return (
        _serves_plain_http(router)
        and _PLAIN_ENTRY_POINTS.issuperset(_names(router.get("entrypoints", "all").lower()))
        and all(map(_REDIRECT_NAME.search, _names(router.get("middlewares"))))
    )


def _serves_plain_http(router: Mapping[str, str]) -> bool:
    has_tls = any(key.startswith("tls") and value != "false" for key, value in router.items())
    listed = _names(router.get("entrypoints", "").lower() or "http")
    return not has_tls and not _PLAIN_ENTRY_POINTS.isdisjoint(listed)


def _is_translated(setting: _Setting, ours: Sequence[Labels], own: Sequence[_Setting]) -> bool:
    """Check one label. The value is empty if the label is on Traefik's own container."""
    value = setting.value
    match setting.option:
        case "routers.rule":
            shape = "".join(_MATCHER.sub(lambda matcher: matcher[1][0], value).split())
            paths = _arguments(value, "PathPrefix") or ["/"]
            is_translated = bool(_SIMPLE_RULE.fullmatch(shape)) and _serves(setting, paths, ours)
        case "caddy":
            has_only_hostnames = not re.search("[/:]", re.sub("https?://", "", value))
            is_translated = has_only_hostnames and _serves(setting, ["/"], ours)
        case "routers.service":
            services = (each.owner for each in own if each.option.startswith("services."))
            is_translated = value.removesuffix("@docker") in services
        case "middlewares.chain.middlewares":
            is_translated = bool(value)
        case "middlewares.stripprefix.prefixes":
            stripped = {each.path.rstrip("/") for each in ours if each.strip_path} - {""}
            is_translated = bool(value) and stripped == _stripped_prefixes(own)
        case "services.server.port" | "traefik.port":
            is_translated = any(str(each.port) == value for each in ours)
        case "caddy.reverse_proxy" if upstreams := _CADDY_UPSTREAMS.fullmatch(value):
            is_translated = any(str(each.port) == (upstreams[1] or "80") for each in ours)
        case "services.server.scheme":
            schemes = ("https" if each.tls else "h2c" if each.http2 else "http" for each in ours)
            is_translated = value in schemes
        case "services.healthcheck.path":
            is_translated = any(each.health_path == value for each in ours)
        case "services.passhostheader":
            is_translated = value.lower() == "true" or any(each.host_header for each in ours)
        case _:
            is_translated = bool(_NOTHING_LOST.fullmatch(setting.option))
    return is_translated


def _stripped_prefixes(own: Sequence[_Setting]) -> set[str]:
    """Return the prefixes that any of the container's middlewares strips, except for the root."""
    lists = (each.value for each in own if each.option == "middlewares.stripprefix.prefixes")
    return {prefix.rstrip("/") for text in lists for prefix in _names(text)} - {""}


def _serves(rule: _Setting, paths: Iterable[str], ours: Sequence[Labels]) -> bool:
    """Return whether the apps with a rule's hostnames, or else any apps, have all of its paths."""
    apps = {each.app for each in ours if set(each.hostnames).intersection(_hostnames(rule))}
    served = {each.path.rstrip("/") for each in ours if each.app in apps or not apps}
    return all(path.rstrip("/") in served for path in paths)


def _hostnames(setting: _Setting) -> list[str]:
    if setting.option == "caddy":
        return _names(setting.value.lower().replace("https://", ""))
    names = _arguments(setting.value, "Host") if setting.option == "routers.rule" else ()
    return [name.lower() for name in names]


def _arguments(rule: str, matcher: str) -> list[str]:
    text = ",".join(text for name, text in _MATCHER.findall(rule) if name == matcher)
    return re.findall(r'[^\s,`"]+', text)


def _names(text: str | None) -> list[str]:
    return [name.removesuffix("@docker") for name in re.findall(r"[^\s,]+", text or "")]
