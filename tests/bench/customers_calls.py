"""The API calls, dashboard pages and commands that `./run bench customers` times.

Paths and bodies are templates. Names such as `{app_id}` belong to a customer who has been there
from the start, and `{new}` is a name that no round has used before.
"""

import base64
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import dns.message


@dataclass(frozen=True, slots=True)
class Call:
    """One call of an API operation.

    Attributes:
        line: The method and the path, relative to `/api/v3/` unless it starts with a slash.
        body: JSON, or a content type and bytes.
        keep: The names under which later templates find fields of the response.
        covers_all: Whether an operator's call concerns all customers, and so may grow with them.
    """

    line: str
    body: Any = None
    keep: Mapping[str, str] = field(default_factory=dict)
    covers_all: bool = False

    @property
    def method(self) -> str:
        return self.line.partition(" ")[0]

    @property
    def path(self) -> str:
        return self.line.partition(" ")[2]


def fill(template: Any, names: Mapping[str, Any]) -> Any:
    """Return a template with its names replaced. Raises KeyError."""
    match template:
        case str() if template[1:-1] in names and template[0] == "{":
            return names[template[1:-1]]  # keeps the type of a number
        case str():
            return template.format_map(names)
        case list():
            return [fill(item, names) for item in template]
        case dict():
            return {fill(key, names): fill(item, names) for key, item in template.items()}
    return template


def _reads(paths: str, *, covers_all: bool = False) -> list[Call]:
    return [Call(f"GET {path}", covers_all=covers_all) for path in paths.split()]


_QUESTION = dns.message.make_query("app7.apps.example.com", "A").to_wire()
_ZONE = "dns/zones/{new}.example.net"
_ZONE_FILE = (
    b"$TTL 300\n@ SOA ns.example.com. ops.example.com. 9 60 60 600 5\n@ NS ns.example.com.\n"
)
_RRSET = f"{_ZONE}/rrsets/www.{{new}}.example.net/A"
_DOMAIN = "apps/{new}/domains/{new}.example.org"
_PLUGINS = {"plugins": [{"headers": {"response": {"set": {"X-Round": "{new}"}}}}]}
_ENROLLMENT = "enrollments/{cluster}/{new}"

CALLS = (
    *_reads(
        """/metrics /metrics/apps status problems events keys join-tokens tokens apps domains
        tenants certificates traffic traffic/history traffic/apps hosts usage budgets enrollments
        changes domains?status=down domains?match=c7. certificates?match=c7.
        traffic/apps?match=app7 gateways gateways/gw-1 cluster-keys outages tenant-overview
        tenant-overview?sort=-app_count""",
        covers_all=True,
    ),
    *_reads(
        """/healthz /readyz openapi.json whoami installer settings policies secrets
        budget-groups webhooks rollouts rotations listeners
        listener-pool requests dns/zones discovery/clusters discovery/owner?app={app_id}
        apps/{app_id} apps/{app_id}/rules apps/{app_id}/rules/formatted apps/{app_id}/routes
        apps?label=customer={tenant} apps/{app_id}/domains/{domain} apps/{app_id}/domain-target
        domains?app_id={app_id} domains?label=customer={tenant} certificates/{domain}
        certificates?app={app_id} keys/{key_id} keys?app={app_id} keys?tenant={tenant}
        join-tokens?app={app_id} tenants/{tenant} tenants/{tenant}/quotas hosts/{host_id}
        hosts/{host_id}/drain hosts?app={app_id} traffic/apps/{app_id} traffic/history?app={app_id}
        traffic/apps/{app_id}/models usage?tenant={tenant} budgets?app={app_id}
        requests?app={app_id} changes?app={app_id} explain?host={domain}
        outages?app={app_id} names?kind=app&prefix={app_id} names?kind=tenant&prefix={tenant}"""
    ),
    # A customer's life, in order. The operator creates the tenant `{owner}`, and a tenant is it.
    Call("PUT tenants/{owner}", {"apps": 5}),
    Call("PUT apps/{new}", {"tenant": "{owner}"}),
    Call("PATCH apps/{new}", {"origins": ["https://example.com"]}),
    Call("POST apps/{new}/pin", {"cluster": "{cluster}"}),
    Call("POST apps/{new}/rules/format", _PLUGINS),
    Call("POST apps/{new}/rules/split", {"version": "2.*", "version_share": 5}),
    Call("PUT apps/{new}/rules", _PLUGINS),
    Call("POST changes", {"rules": {"{new}": {"routes": [{"name": "{new}"}]}}}),
    Call("GET changes?app={new}&limit=1", keep={"request": "request_id", "at": "generation"}),
    Call("GET changes/{request}"),
    Call("POST rollbacks", {"generation": "{at}", "force": True}),
    Call(f"PUT {_DOMAIN}", {}),
    Call(f"POST {_DOMAIN}/check"),
    Call("PUT apps/{new}/domain-target", {"enabled": True}),
    Call("PUT certificates/{new}.example.net", {"certificate": "{chain}", "key": "{private}"}),
    Call("DELETE certificates/{new}.example.net"),
    Call("POST apps/{new}/join-tokens", {}, keep={"join": "token_id"}),
    Call("DELETE join-tokens/{join}"),
    Call("POST join-tokens", {"apps": ["{new}"]}),
    Call("DELETE join-tokens/{other_token}/hosts/{other_host}"),
    Call("POST hosts/{leaving_host}/revoke", {}),
    Call(f"PUT {_ENROLLMENT}", {"key": "{host_key}", "apps": ["{new}"]}),
    Call(f"GET {_ENROLLMENT}"),
    Call(f"PATCH {_ENROLLMENT}", {"apps": ["{new}", "{new}-b"]}),
    Call(f"DELETE {_ENROLLMENT}"),
    Call("POST drain", {"host": "{host_id}", "undo": True}),
    Call("POST keys", {"apps": ["{new}"], "tenant": "{owner}"}, keep={"key": "id"}),
    Call("PUT keys/{key}", {"apps": ["{new}"], "tenant": "{owner}", "groups": ["a"]}),
    Call("PATCH keys/{key}", {"groups": ["b"]}),
    Call("POST keys/{key}/rotate", {}),
    Call("DELETE keys/{key}"),
    Call("PUT budget-groups/{new}?tenant={owner}", {"day": 100}),
    Call("GET budget-groups/{new}?tenant={owner}"),
    Call("PATCH budget-groups/{new}?tenant={owner}", {"day": 200}),
    Call("DELETE budget-groups/{new}?tenant={owner}"),
    Call(
        "PUT policies/{new}?tenant={owner}",
        {"plugins": [{"ip_filter": {"allow": ["192.0.2.0/24"]}}]},
    ),
    Call("GET policies/{new}?tenant={owner}"),
    Call("DELETE policies/{new}?tenant={owner}"),
    Call("PUT secrets/{new}?tenant={owner}", {"value": "correct horse"}),
    Call("DELETE secrets/{new}?tenant={owner}"),
    Call("POST password-hashes", {"password": "correct horse battery"}),
    Call("POST tokens", {"name": "{new}", "tenant": "{owner}"}),
    Call("DELETE tokens/{new}"),
    Call(
        "POST webhooks",
        {"url": "https://hooks.example.org/", "tenant": "{owner}"},
        keep={"hook": "id"},
    ),
    Call("GET webhooks/{hook}"),
    Call("DELETE webhooks/{hook}"),
    Call("PUT gateways/{new}", {"tenants": ["{owner}"]}),
    Call("PATCH gateways/{new}", {"tenants": ["{owner}", "{tenant}"]}),
    Call("POST gateways/{new}/rotate"),
    Call("DELETE gateways/{new}"),
    Call("PATCH tenants/{owner}", {"suspended": True}),
    Call(f"DELETE {_DOMAIN}"),
    Call("DELETE apps/{new}/rules?force=true"),
    Call("DELETE apps/{new}?force=true"),
    Call("DELETE tenants/{owner}"),
    # The platform's own records.
    Call(f"PUT {_ZONE}", {"nameservers": ["ns.example.com."]}),
    Call(f"PUT {_ZONE}/file", ("text/dns", _ZONE_FILE)),
    Call(f"PUT {_RRSET}", {"ttl": 300, "rdata": ["192.0.2.10"]}),
    Call(f"PATCH {_RRSET}", {"ttl": 60}),
    *_reads(f"{_ZONE} {_ZONE}/file {_ZONE}/rrsets {_RRSET}"),
    Call(f"DELETE {_RRSET}"),
    Call(
        f"PATCH {_ZONE}",
        {
            "changes": [
                {"name": "{new}.example.net.", "type": "A", "ttl": 60, "rdata": ["192.0.2.1"]}
            ]
        },
    ),
    Call("GET dns/resolve?name={new}.example.net"),
    Call("POST dns/resolve/batch", {"queries": [{"name": "{new}.example.net", "type": "A"}]}),
    Call(f"GET /dns-query?dns={base64.urlsafe_b64encode(_QUESTION).decode().rstrip('=')}"),
    Call("POST /dns-query", ("application/dns-message", _QUESTION)),
    Call(f"DELETE {_ZONE}"),
    Call("PATCH settings", {"settings": {"rate_limits.requests": "{limit}"}}, covers_all=True),
    Call("PUT plugins", _PLUGINS, covers_all=True),
    Call("GET plugins"),
)

_APP_PAGE = (
    "traffic/apps/{app_id} problems traffic/history?app={app_id} changes?app={app_id}&limit=50 "
    "hosts?app={app_id}&limit=10 requests?app={app_id}&failed=true&limit=5 outages?app={app_id} "
    "apps/{app_id} apps/{app_id}/routes domains?app_id={app_id}&limit=50 "
    "certificates?app={app_id}&limit=50 keys?app={app_id}&limit=50"
)
_SEARCH = (
    "requests?id={text}&limit=10 traffic/apps?match={text}&limit=10 hosts?match={text}&limit=10 "
    "domains?match={text}&count=true&limit=10 keys?match={text}&count=true&limit=10 "
    "tenant-overview?match={text}&limit=10"
)
PAGES = {
    "overview": "problems traffic traffic/history changes?limit=50 gateways rollouts "
    "traffic/apps?sort=-rate&limit=6 hosts?limit=50",
    "apps": "traffic/apps?limit=50",
    "app": _APP_PAGE,
    "app's rules": "apps/{app_id} apps/{app_id}/rules/formatted apps/{app_id}/routes?limit=1000 "
    "rollouts",
    "app's settings": "apps/{app_id} discovery/owner?app={app_id} discovery/clusters",
    "connect": "traffic/apps/{app_id} join-tokens?app={app_id}&limit=1000 apps/{app_id} "
    "policies?tenant={tenant}&limit=1000",
    "domain": "apps/{app_id}/domains/{domain} certificates/{domain}",
    "domains": "domains?limit=50&count=true dns/zones?limit=20",
    "certificates": "certificates?limit=50",
    "hosts": "hosts?limit=50",
    "host": "hosts?id={host_id} requests?host={host_id}&failed=true&limit=10 hosts/{host_id}",
    "explain": "explain?host={domain}",
    "requests": "requests?limit=200",
    "keys": "keys?limit=50&count=true budgets",
    "usage": "usage?group_by=day usage?group_by=app",
    "quotas": "names?kind=tenant&prefix={tenant} tenants/{tenant}/quotas",
    "rollouts": "rollouts",
    "changes": "changes?limit=50&rollback=true",
    "tenants": "tenant-overview?limit=50",
    "tokens": "tokens?limit=50&count=true",
    "search for one app": _SEARCH.format(text="{app_id}"),
    "search that most records match": _SEARCH.format(text="app"),
}
"""What each page of the dashboard reads when it opens."""

COMMANDS = (
    "status",
    "apps",
    "apps show {app_id}",
    "apps create {new} --tenant {tenant}",
    "invite host --app {new}",
    "apps delete {new} --force",
    "domains",
    "certs",
    "hosts",
    "api-keys",
    "tokens",
    "tenants",
    "usage",
    "history",
    "explain https://{domain}/",
)
