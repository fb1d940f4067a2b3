"""Translates the filters and timeouts of an HTTPRoute or GRPCRoute rule into plugins."""

import math
import re
from typing import Any, Final
from urllib.parse import quote

from smartgw.base.secrets import split_secret_reference
from smartgw.kubernetes.model import Port, plugin
from smartgw.kubernetes.objects import Fields
from smartgw.kubernetes.references import Invalid
from smartgw.proxy.plugins.body import MAX_SECONDS
from smartgw.proxy.plugins.header_syntax import escape_placeholders

_HEADER_FILTERS: Final = {
    "RequestHeaderModifier": ("requestHeaderModifier", "request"),
    "ResponseHeaderModifier": ("responseHeaderModifier", "response"),
}
_CORS_HEADERS: Final = {
    "allowOrigins": "Access-Control-Allow-Origin",
    "allowMethods": "Access-Control-Allow-Methods",
    "allowHeaders": "Access-Control-Allow-Headers",
    "exposeHeaders": "Access-Control-Expose-Headers",
}
_DEFAULT_PORTS: Final = {"http": 80, "https": 443}
_DURATION_PART: Final = re.compile(r"([0-9]+)(ms|h|m|s)")
_MILLISECONDS: Final = {"h": 3_600_000, "m": 60_000, "s": 1_000, "ms": 1}


def unsupported(message: str) -> Invalid:
    return Invalid("UnsupportedValue", message)


def plugins_of(rule: Fields, port: Port) -> tuple[str, ...]:
    """Return the plugins for a rule that is served on a port. Raises Invalid."""
    entries = _timeout(rule.get("timeouts") or {})
    final: list[Fields] = []
    for entry in rule.get("filters") or ():
        kind = entry["type"]
        if kind in _HEADER_FILTERS:
            entries.append({"headers": _header_settings(entry)})
        elif kind == "CORS":
            entries.append(_cors(entry["cors"]))
        elif kind == "RequestRedirect":
            final.append(_redirect(entry["requestRedirect"], rule, port))
        elif kind == "URLRewrite":
            final.append(_rewrite(entry["urlRewrite"], rule))
        elif kind == "ExternalAuth":
            raise unsupported("ExternalAuth is not supported; use a policy with forward_auth")
        elif kind != "ExtensionRef":  # see References.policies
            raise unsupported(f"the filter {kind} is not supported")
    if len(final) > 1:
        raise Invalid("IncompatibleFilters", "a rule can have only one redirect or rewrite")
    # A redirect ends the request, so it comes last, where header filters still apply to it.
    return tuple(plugin(entry) for entry in entries + final)


def backend_plugins(by_upstream: dict[str, list[Fields]]) -> tuple[str, ...]:
    """Return the plugins for the filters of a rule's backendRefs. Raises Invalid."""
    return tuple(
        plugin({"headers": _header_settings(entry) | {"upstream": upstream}})
        for upstream, filters in by_upstream.items()
        for entry in filters
    )


def preflight(rule: Fields) -> tuple[str, ...]:
    """Return the plugins that answer CORS preflights, if the rule has a CORS filter."""
    for entry in rule.get("filters") or ():
        if entry["type"] == "CORS":
            return plugin(_cors(entry["cors"])), plugin({"respond": {"status": 204}})
    return ()


def _cors(cors: Fields) -> Fields:
    if cors.get("allowOrigins") != ["*"] or cors.get("allowCredentials"):
        raise unsupported("a CORS filter can only allow the origin * without credentials")
    headers = {name: ", ".join(cors[key]) for key, name in _CORS_HEADERS.items() if cors.get(key)}
    headers["Access-Control-Max-Age"] = str(cors.get("maxAge", 5))
    return {"headers": {"response": {"set": headers}}}


def first_values(entries: list[Fields] | None, *, ignore_case: bool) -> list[Fields]:
    """Return the first entry for each name. The specification ignores the later entries."""
    first: dict[str, Fields] = {}
    for entry in entries or ():
        first.setdefault(entry["name"].lower() if ignore_case else entry["name"], entry)
    return list(first.values())


def _header_settings(entry: Fields) -> dict[str, Any]:
    if entry["type"] not in _HEADER_FILTERS:
        raise unsupported(
            f"a backendRef cannot have the filter {entry['type']}; move it to the rule"
        )
    field, direction = _HEADER_FILTERS[entry["type"]]
    modifier = entry[field]
    changes: dict[str, Any] = {}
    for action in ("set", "add"):
        for header in first_values(modifier.get(action), ignore_case=True):
            # In our rules, this syntax would send one of the tenant's secrets to the backend.
            if split_secret_reference(header["value"])[1] is not None:
                raise unsupported(f"the value of header {header['name']} cannot end in secret:NAME")
            changes.setdefault(action, {})[header["name"]] = escape_placeholders(header["value"])
    if removed := sorted({name.lower() for name in modifier.get("remove") or ()}):
        changes["remove"] = removed
    seen: set[str] = set()
    for name in (name.lower() for names in changes.values() for name in names):
        if "*" in name:
            raise unsupported(f"the header name {name} cannot contain *")
        if name in seen:
            raise unsupported(f"a filter has more than one action for header {name}")
        seen.add(name)
    return {direction: changes}


def _redirect(redirect: Fields, rule: Fields, port: Port) -> Fields:
    scheme = redirect.get("scheme")
    if scheme and scheme not in _DEFAULT_PORTS:
        raise unsupported(f"the redirect scheme {scheme} is not supported")
    default_port = _DEFAULT_PORTS[scheme or ("https" if port.tls else "http")]
    number = redirect.get("port") or (default_port if scheme else port.port)
    authority = redirect.get("hostname") or "{host}"
    if number != default_port:
        authority += f":{number}"
    path = _path_template(redirect.get("path"), rule)
    location = f"{scheme or '{scheme}'}://{authority}{path}{{query}}"
    return {"redirect": {"to": location, "status": redirect.get("statusCode", 302)}}


def rewritten_host(rule: Fields) -> str | None:
    """Return the Host header that a rule's URLRewrite filter sends to the backends."""
    rewrites = (entry for entry in rule.get("filters") or () if entry["type"] == "URLRewrite")
    return next((entry["urlRewrite"].get("hostname") for entry in rewrites), None)


def _rewrite(rewrite: Fields, rule: Fields) -> Fields:
    return {"rewrite": {"to": _path_template(rewrite.get("path"), rule)}}


def _path_template(modifier: Fields | None, rule: Fields) -> str:
    if not modifier:
        return "{path}"
    if modifier["type"] == "ReplaceFullPath":
        return _literal_path(modifier["replaceFullPath"])
    if modifier["type"] != "ReplacePrefixMatch":
        raise unsupported(f"the path modifier {modifier['type']} is not supported")
    for match in rule.get("matches") or ():
        if (match.get("path") or {}).get("type", "PathPrefix") != "PathPrefix":
            raise unsupported("ReplacePrefixMatch requires a PathPrefix match")
    return _literal_path(modifier["replacePrefixMatch"]).rstrip("/") + "{rest}"


def _literal_path(path: str) -> str:
    """Encode the characters that would start a placeholder, a query or a fragment."""
    return "/" + quote(path.removeprefix("/"), safe="/%!$&'()*+,;=:@")


def _timeout(timeouts: Fields) -> list[Fields]:
    """Return the plugin for the shortest timeout. A zero duration means the longest possible."""
    if not timeouts:
        return []
    seconds = min(_whole_seconds(duration) or MAX_SECONDS for duration in timeouts.values())
    if seconds > MAX_SECONDS:
        raise unsupported(f"a timeout can be at most {MAX_SECONDS} seconds")
    return [{"timeout": {"seconds": seconds}}]


def _whole_seconds(duration: str) -> int:
    parts = _DURATION_PART.findall(duration)
    return math.ceil(sum(int(count) * _MILLISECONDS[unit] for count, unit in parts) / 1_000)
