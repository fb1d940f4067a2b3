"""Formats an app's rules as short descriptions for operators."""

from collections.abc import Iterator

from smartgw.routing.rules.document import (
    AppUpstream,
    Glob,
    Route,
    StatusUpstream,
    Upstream,
    UrlUpstream,
)
from smartgw.routing.rules.form import pattern_text
from smartgw.routing.rules.index import MatchRow


def match_text(row: MatchRow) -> str:
    """Describe a match, for example `GET /api/* cookie:beta=1`."""
    return " ".join(_criteria(row))


def _criteria(row: MatchRow) -> Iterator[str]:
    match = row.match
    if match.methods:
        yield ",".join(method.decode() for method in sorted(match.methods))
    yield pattern_text(match.path)
    for kind, name in (("host", row.host), ("sni", row.sni)):
        if name:
            yield f"{kind}={'*' if name.startswith(b'.') else ''}{name.decode()}"
    if match.clients:
        yield f"client={','.join(match.clients)}"
    for kind, criteria in (
        ("header", match.headers),
        ("cookie", match.cookies),
        ("query", match.query),
    ):
        for criterion in criteria:
            label = f"{kind}:{criterion.name.decode()}"
            if criterion.regex is not None:
                yield f"{label}=regex({criterion.regex.text})"
            elif criterion.value is not None:
                yield f"{label}={_text(criterion.value)}"
            else:
                yield f"no {label}"


def target_text(route: Route) -> str:
    """Return the upstreams of a route with their weights, such as `hosts 95, v2 5`."""
    text = ", ".join(f"{name} {weight}" if weight != 1 else name for name, weight in route.to)
    return f"{text} (per request)" if route.splits_requests and len(route.to) > 1 else text


def upstream_text(upstream: Upstream) -> str:
    """Describe where an upstream sends requests."""
    if isinstance(upstream, AppUpstream):
        return f"the hosts of {upstream.app_id}"
    if isinstance(upstream, UrlUpstream):
        return ", ".join(map(str, upstream.urls))
    if isinstance(upstream, StatusUpstream):
        return f"a {upstream.status} response from the gateway"
    selectors = (("version", upstream.version), ("region", upstream.region))
    texts = [f"{name} {_text(glob)}" for name, glob in selectors if glob is not None]
    if upstream.group:
        texts.append(f"path {upstream.group}")
    return f"its hosts of {' and '.join(texts)}" if texts else "all of its hosts"


def _text(glob: Glob) -> str:
    text = b"*".join(glob).decode()
    return f"exactly({text})" if len(glob) == 1 and "*" in text else text
