"""Translating Ingresses: classes, conflicts, tenants, TLS and what is rejected."""

import json
from dataclasses import replace
from typing import Any

import pytest

from smartgw.kubernetes import limits
from smartgw.kubernetes.compiler import compile_site, rejection
from smartgw.kubernetes.ingress import missing_secrets, translate_ingresses
from smartgw.kubernetes.ingress_status import IngressStatuses
from smartgw.kubernetes.model import (
    CONTROLLER_NAME,
    ApplyOutcome,
    Backend,
    IngressClass,
    Site,
    TranslationSettings,
)
from smartgw.kubernetes.objects import parse
from smartgw.proxy import app_rules
from smartgw.routing.rules.regex import MAX_REGEXES
from smartgw.routing.rules.table import FoundRoute, RouteTable
from smartgw_hosts.containers.kubernetes.namespaces import Namespaces
from tests.support.kubernetes.ingresses import (
    CLASS_NAME,
    HOST,
    Object,
    backend,
    ingress,
    objects_of,
    password_hash,
    secret,
    service,
    tls_secret,
)

POLICY = TranslationSettings(
    classes={CLASS_NAME: IngressClass(address="shared")}, tenants={"rival": "rival"}
)
GUARD = {"allowlist-source-range": "192.0.2.0/24"}
REGEX = {"use-regex": "true"}
BASIC = {"auth-type": "basic", "auth-secret": "users"}
TLS = [{"hosts": [HOST], "secretName": "tls"}]
CHALLENGE = "/.well-known/acme-challenge/token"


class Result:
    """A translation, with the route table that a gateway would build from it."""

    def __init__(self, *items: Object, policy: TranslationSettings = POLICY) -> None:
        services = [service(name, space) for name in "abc" for space in ("shop", "rival")]
        self.translation = translate_ingresses(objects_of([*services, *items]), policy)
        self.sites = {site.hostname: site for site in self.translation.sites}

    @property
    def site(self) -> Site:
        return self.sites[HOST]

    def problem(self, name: str, kind: str = "Accepted") -> str:
        verdicts = [each for each in self.translation.verdicts if each.source.name == name]
        assert verdicts
        failed = [each for each in verdicts if each.type == kind and not each.ok]
        return f"{failed[0].reason}: {failed[0].message}" if failed else ""

    def serves(self, path: str, *lines: bytes, host: str = HOST) -> str | int:
        """Return the Service that gets a request, or the status that answers it."""
        desired = compile_site(self.sites[host], POLICY)
        assert desired.rules is not None
        assert not desired.failures
        table = RouteTable("site", app_rules.read(desired.rules))
        found = table.find(b"GET", host.encode(), b"", path.encode(), lines)
        assert isinstance(found, FoundRoute), found
        route = next(each for each in desired.rules["routes"] if each["name"] == found.route.name)
        if "to" not in route:
            return int(route["plugins"][-1]["respond"]["status"])
        upstream = desired.rules["upstreams"][route["to"]]
        return int(upstream["status"]) if "status" in upstream else upstream["app"].split(".")[2]


@pytest.mark.parametrize("is_default", [False, True])
def test_only_our_classes_are_served(is_default: bool) -> None:
    annotations = {"ingressclass.kubernetes.io/is-default-class": str(is_default).lower()}
    metadata = {"name": "mine", "annotations": annotations}
    legacy = {"kubernetes.io/ingress.class": "mine"}
    result = Result(
        {"kind": "IngressClass", "metadata": metadata, "spec": {"controller": CONTROLLER_NAME}},
        ingress("named", {"/1": "a"}, ingressClassName="mine"),
        ingress("legacy", {"/2": "a"}, legacy, ingressClassName=None),
        ingress("foreign", {"/3": "a"}, legacy, ingressClassName="theirs"),
        ingress("classless", {"/4": "a"}, ingressClassName=None),
    )
    names = {verdict.source.name for verdict in result.translation.verdicts}
    assert names == {"named", "legacy", *(["classless"] if is_default else [])}


def test_precedence_and_default_backends() -> None:
    result = Result(
        ingress("fallback", {}, defaultBackend=backend("c")),
        ingress("short", {"/api/": "a"}),
        ingress("long", {"/api/v2": "b", "/gone": "missing"}),
        ingress("exact", {"/api": "b"}, path_type="Exact"),
        ingress("string", {"/ap": "b"}, path_type="ImplementationSpecific"),
        ingress("own", {"/x": "a"}, host="own.example", defaultBackend=backend("b")),
        ingress("tenant", {"/x": "a"}, host="rival.example", namespace="rival"),
    )
    expected = {"/api": "b", "/api/": "a", "/api/v2/x": "b", "/api/v22": "a", "/apix": "b"}
    expected_too = {"/gone": 503, "/other": "c"}
    assert {
        path: result.serves(path) for path in expected | expected_too
    } == expected | expected_too
    assert result.serves("/other", host="own.example") == "b"
    assert result.serves("/other", host="*") == "c"
    assert result.serves("/other", host="rival.example") == 404
    assert not result.problem("long")
    assert "Service shop/missing does not exist" in result.problem("long", "ResolvedRefs")


def test_digest_does_not_depend_on_the_age_of_unrelated_paths() -> None:
    def digest(*names: str) -> str:
        items = [ingress(x, {f"/{x}": "a"}, path_type="ImplementationSpecific") for x in names]
        return compile_site(Result(*items).site, POLICY).digest

    assert digest("x", "y", "z") == digest("z", "y", "x")


@pytest.mark.parametrize(
    ("name", "value", "warning"),
    [
        ("proxy-redirect-from", "off", ""),
        ("ssl-passthrough", "false", ""),
        ("satisfy", "any", ""),
        ("set-real-ip-from", "10.0.0.0/8", "as it is by ingress-nginx"),
        ("custom-http-errors", "404", "the backend's own error"),
        ("upstream-hash-by", "$remote_addr", "any pod"),
        ("limit-connections", "25", "connections and bandwidth are not limited"),
        ("custom-headers", "shop/headers", "headers.response.set"),
        ("proxy-cookie-path", "/ /app", "replace.Set-Cookie"),
        ("proxy-body-size", "8 MB", "must be a size"),
        ("proxy-redirect-from", "http://$host/", "without variables"),
        ("configuration-snippet", "gzip on;", "compress = {}"),
        ("configuration-snippet", "proxy_pass_header Server;", "proxy_pass_header is ignored"),
        ("configuration-snippet", "proxy_cache one; proxy_cache_lock on;", "reaches the backend"),
        ("configuration-snippet", "more_set_headers -s 404 'A: b';", "more_set_headers is"),
        ("configuration-snippet", "set $a b; add_header A $a;", "'A' is left unchanged"),
        ("configuration-snippet", "add_header X-Request-ID $req_id;", "is left unchanged"),
        ("configuration-snippet", "add_header Access-Control-Allow-Origin a.test;", "enable-cors"),
        ("configuration-snippet", "if ($uri ~* \\.(js|css)) { expires 30d; }", "expires is"),
        ("configuration-snippet", "if ($request_method = 'OPTIONS') { return 204; }", "OPTIONS"),
        ("configuration-snippet", "proxy_set_header Cookie $http_cookie;", "sent as usual"),
        ("server-snippet", "proxy_set_header A b;", "as it is by ingress-nginx"),
        ("nginx.org/websocket-services", "a", "another controller"),
    ],
)
def test_harmless_annotations_are_served(name: str, value: str, warning: str) -> None:
    result = Result(ingress("x", {"/": "a"}, GUARD | {name: value}))
    assert result.serves("/") == "a"
    problem = result.problem("x", "Warning")
    assert warning in problem if warning else not problem


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("auth_URL", "https://login.example"),
        ("ip-whitelist", "192.0.2.0/24"),
        ("server-snippets", "deny all;"),
        ("configuration-snippet", "if ($http_x) { return 403; }"),
        ("configuration-snippet", "allow 192.0.2.1; deny all;"),
        ("configuration-snippet", 'add_header A "b; deny all;'),
        ("configuration-snippet", "add_header A b#; auth_basic x;"),
        ("configuration-snippet", "if ($http_x) { return 204; }"),
        ("configuration-snippet", "if ($request_method = OPTIONS) { return 405; }"),
        ("configuration-snippet", "if ($http_x) { proxy_set_header A b; }"),
        ("configuration-snippet", "if ($http_x) { expires 1d; } limit_req zone=a;"),
        ("configuration-snippet", "if ($http_x) { expires 1d;"),
        ("configuration-snippet", "proxy_cache_key a\xa0#; deny 192.0.2.1;\ngzip on;"),
        ("configuration-snippet", "set $force_ssl_redirect true;"),
        ("configuration-snippet", "set $proxy_upstream_name other;"),
        ("configuration-snippet", "set $a b; proxy_set_header A $a;"),
        ("configuration-snippet", "more_clear_input_headers -t text/html A;"),
        ("configuration-snippet", "rewrite ^/a /b break;"),
        ("configuration-snippet", "include guards.conf;"),
        ("configuration-snippet", "proxy_set_header A $ssl_client_s_dn;"),
        ("configuration-snippet", "proxy_set_header A secret:key;"),
        ("server-snippet", "location /a { proxy_pass http://b; }"),
        ("server-snippet", "location /a { deny all;"),
    ],
)
def test_possible_guards_are_not_dropped(name: str, value: str) -> None:
    result = Result(ingress("x", {"/": "a"}, {name: value}))
    assert name in result.problem("x")
    assert result.serves("/") == 503


def test_canary_by_header_pattern() -> None:
    canary = {"canary": "true", "canary-by-header": "Team", "canary-by-header-pattern": "qa|^dev"}
    result = Result(ingress("primary", {"/": "a"}), ingress("canary", {"/": "b"}, canary))
    teams = (b"eu-qa-1", b"dev-2", b"no-dev")
    assert [result.serves("/", b"Team: " + team) for team in teams] == ["b", "b", "a"]


def test_aliases_take_nothing_from_others() -> None:
    alias = "alias.example"
    own = ingress("own", {"/": "a"}, {"server-alias": alias})
    result = Result(own, ingress("neighbor", {"/b": "b"}, namespace="neighbor"))
    assert alias not in result.sites
    assert "another namespace" in result.problem("own", "Warning")
    assert Result(own, ingress("real", {"/": "b"}, host=alias)).serves("/", host=alias) == "b"


def test_alias_outlasts_solvers_and_other_tenants() -> None:
    alias = "alias.example"
    result = Result(
        ingress("own", {"/": "a"}, {"server-alias": alias}),
        ingress("solver", {CHALLENGE: "b"}, host=alias),
        ingress("thief", {"/": "c"}, host=alias, namespace="rival"),
    )
    assert [result.serves(path, host=alias) for path in ("/", CHALLENGE)] == ["a", "b"]


def test_oldest_wins_a_duplicate_path() -> None:
    result = Result(
        ingress("old", {"/": "a"}),
        ingress("same", {"/": "b"}),
        ingress("partly", {"/": "b", "/more": "b"}),
        ingress("guarded", {"/": "b", "/admin": "b"}, GUARD),
    )
    assert [result.serves(path) for path in ("/", "/more", "/admin")] == ["a", "b", 503]
    assert result.problem("same").startswith("Conflicted")
    assert result.problem("guarded").startswith("Conflicted")
    assert not result.problem("partly")
    assert "older Ingress shop/old" in result.problem("partly", "Warning")


@pytest.mark.parametrize(
    ("namespace", "host", "allowed"),
    [
        ("rival", "*.example", False),
        ("rival", "*.eu.rival.example", True),
        ("shop", "*.example", True),
    ],
)
def test_a_tenants_wildcard_must_be_reserved(namespace: str, host: str, allowed: bool) -> None:
    policy = replace(POLICY, namespaces=Namespaces(["rival=*.rival.example"]))
    result = Result(ingress("wide", {"/": "a"}, host=host, namespace=namespace), policy=policy)
    assert (host in result.sites) is allowed
    assert result.problem("wide").startswith("HostnameNotAllowed") is not allowed


@pytest.mark.parametrize("as_canary", [False, True])
def test_a_reserved_hostname_inherits_no_foreign_default_backend(as_canary: bool) -> None:
    policy = replace(POLICY, tenants={}, namespaces=Namespaces([f"shop={HOST}"]))
    canary = {"canary": "true", "canary-weight": "100"} if as_canary else {}
    items = [
        ingress("app", {"/app": "a"}),
        ingress("foreign", {}, canary, namespace="rival", defaultBackend=backend("b")),
        ingress("own", {}, defaultBackend=backend("c")),
    ]
    assert Result(*items, policy=policy).serves("/other") == ("c" if as_canary else 404)


def test_oversized_objects_are_rejected_before_they_are_compiled() -> None:
    deep = ingress("deep", {"/a" * 5_000: "b"})
    networks = ",".join(f"10.0.{number}.0/24" for number in range(250))
    paths = {f"/{number}": "b" for number in range(1_500)}
    wide = ingress("wide", paths, {"allowlist-source-range": networks}, host="wide.example")
    padded = tls_secret("tls", HOST)
    padded["stringData"] = {"tls.crt": "\n" * 100_000}
    result = Result(ingress("app", {"/": "a"}, tls=TLS), deep, wide, padded)
    assert result.problem("deep").startswith("UnsupportedPath")
    assert result.serves("/") == "a"
    assert result.problem("wide").startswith("TooManyRules")
    assert all(rule == rule.closed() for rule in result.sites["wide.example"].rules)
    assert "at most 32768" in result.problem("app", "ResolvedRefs")


def test_hostname_of_another_tenant_or_namespace() -> None:
    policy = replace(
        POLICY,
        namespaces=Namespaces(["shop=*.reserved.example"]),
        site_tenants={"stored.example": "default"},
    )
    hosts = {
        "taken": HOST,
        "stored": "stored.example",
        "reserved": "a.reserved.example",
        "any": None,
    }
    owner = ingress("owner", {"/": "a"})
    thieves = [
        ingress(name, {"/steal": "b"}, host=host, namespace="rival", tls=TLS)
        for name, host in hosts.items()
    ]
    canary = ingress("canary", {"/": "b"}, {"canary": "true"}, namespace="rival")
    stolen = tls_secret("tls", HOST, "rival")
    result = Result(owner, *thieves, canary, stolen, policy=policy)
    assert all(result.problem(name).startswith("HostnameNotAllowed") for name in [*hosts, "canary"])
    assert result.translation.sites == Result(owner).translation.sites
    assert not result.translation.certificates


@pytest.mark.parametrize(
    ("annotations", "message"),
    [
        ({"configuration-snippet": "deny ::1;"}, "'deny' is not supported"),
        ({"whitelist-source-ranges": "10.0.0.0/8"}, "whitelist-source-ranges: not supported"),
        ({"satisfy": "any", **GUARD, **BASIC}, "satisfy: not supported"),
        ({"ingress.kubernetes.io/auth-type": "basic"}, "another controller"),
        ({"traefik.ingress.kubernetes.io/router.middlewares": "sso"}, "another controller"),
        ({"k8s.apisix.apache.org/allowlist-source-range": "10.0.0.0/8"}, "another controller"),
        ({"haproxy.router.openshift.io/ip_whitelist": "10.0.0.0/8"}, "another controller"),
        ({"alb.ingress.kubernetes.io/wafv2-acl-arn": "arn"}, "another controller"),
        ({"allowlist-source-range": ""}, "is empty"),
        ({"allowlist-source-range": "10.0.0.0/8,office"}, "office"),
        ({**BASIC, "auth-type": "digest"}, 'must be "basic"'),
        ({"auth-secret": "users"}, 'must be "basic"'),
        ({"auth-type": "basic"}, "must name a Secret"),
        ({**BASIC, "auth-secret": "rival/users"}, "in the namespace shop"),
        ({**BASIC, "auth-secret": "md5"}, "htpasswd -B"),
        ({**BASIC, "auth-secret": "reference"}, "htpasswd -B"),
        ({"auth-url": ""}, "must be an http or https URL"),
        ({"auth-url": "http://login/$request_uri"}, "only $host"),
        ({"auth-url": "https://$host/admin/auth"}, "without guards"),
        ({"auth-url": "http://login", "auth-method": "TRACE"}, "one of GET"),
        ({"rewrite-target": "/", "x-forwarded-prefix": "secret:key"}, "secret:"),
        ({"limit-rps": "-1"}, "whole number"),
        ({"backend-protocol": "FCGI"}, "GRPC or GRPCS"),
        ({"permanent-redirect": "https://a.example", "permanent-redirect-code": "200"}, "status"),
        ({"rewrite-target": "/$arg_a"}, "rewrite-target"),
        ({"canary": "yes"}, '"true" or "false"'),
    ],
)
def test_rejected_annotation_closes_the_paths(annotations: dict[str, str], message: str) -> None:
    users = {"auth": f"anna:{password_hash('x')}"}
    result = Result(
        secret("users", users),
        secret("users", users, "rival"),
        secret("md5", {"auth": "anna:$apr1$hidden$hidden"}),
        secret("reference", {"auth": "anna:secret:hidden"}),
        ingress("open", {"/": "a"}),
        ingress("bad", {"/admin": "b"}, annotations),
    )
    assert message in result.problem("bad")
    assert "hidden" not in result.problem("bad")
    assert (result.serves("/admin/x"), result.serves("/"), result.problem("open")) == (503, "a", "")


def test_options_of_sites_and_backends() -> None:
    annotations = {
        **BASIC,
        "auth-secret": "shop/users",
        "auth-secret-type": "auth-map",
        "affinity": "cookie",
        "backend-protocol": "grpc",
        "proxy-read-timeout": "86400",
        "proxy-buffering": "on",
        "cert-manager.io/cluster-issuer": "acme",
    }
    items = [ingress("app", {"/": "a"}, annotations), secret("users", {"anna": password_hash("x")})]
    result = Result(*items)
    [rule] = result.site.rules
    assert rule.targets == ((Backend("shop", "a", 80, http2=True, sticky=True), 1),)
    assert (result.site.idle, rule.plugins[-1]) == (3600, '{"timeout":{"seconds":3600}}')
    assert "proxy-buffering: ignored" in result.problem("app", "Warning")
    assert missing_secrets(objects_of(items[:1]), POLICY) == {("shop", "users")}


@pytest.mark.parametrize(
    ("pattern", "annotations"),
    [("/api/(?!public)", REGEX), ("/api/)(b", REGEX), ("/api/.*", GUARD), ("/api/../x", {})],
)
def test_a_refused_path_closes_everything_it_may_match(pattern: str, annotations: Any) -> None:
    result = Result(ingress("open", {"/": "a"}), ingress("bad", {pattern: "b"}, annotations))
    assert result.problem("bad").startswith("UnsupportedPath")
    assert [result.serves(path) for path in ("/api/x", "/API/x", "/x")] == [503, 503, "a"]


@pytest.mark.parametrize(("annotations", "served"), [({}, "a"), (GUARD, 503)])
def test_only_a_guarded_expression_displaces_others(annotations: Any, served: str | int) -> None:
    result = Result(
        ingress("regex", {"/(?!public)": "b"}, annotations | REGEX),
        ingress("open", {"/": "a", "/admin/x": "a"}),
    )
    assert result.problem("regex").startswith("UnsupportedPath")
    assert (result.serves("/admin"), result.serves("/admin/x")) == (served, served)


def test_rejected_canary_leaves_the_primary_unchanged() -> None:
    primary = ingress("primary", {"/": "a"})
    canary = {"canary": "true", "canary-weight": "100"}
    result = Result(
        ingress("orphan", {"/": "b", "/new": "b"}, canary),
        ingress("guarded", {"/": "b"}, {**canary, **GUARD}),
        ingress("pattern", {"/": "b"}, {**canary, "canary-by-header-pattern": "("}),
        ingress("missing", {"/": "missing"}, canary),
        primary,
    )
    assert result.site == Result(primary).site
    assert result.problem("orphan").startswith("NoPrimary")
    assert "set it there" in result.problem("guarded")
    assert "regular expression" in result.problem("pattern")


def test_canary_with_a_header_value() -> None:
    canary = {"canary": "true", "canary-by-header": "X-Team", "canary-by-header-value": "q*"}
    result = Result(
        ingress("primary", {"/": "a"}),
        ingress("first", {"/": "b"}, canary),
        ingress("second", {"/": "c"}, canary),
    )
    lines = (b"X-Team: q*", b"X-Team: qa", b"X-Team: always")
    assert [result.serves("/", line) for line in lines] == ["b", "a", "a"]
    assert result.problem("second").startswith("Conflicted")


@pytest.mark.parametrize("listed", [(), ("https://app.example",)])
def test_an_unsupported_origin_allows_no_other(listed: tuple[str, ...]) -> None:
    origins = ", ".join(("https://*.example", *listed))
    result = Result(ingress("x", {"/": "a"}, {"enable-cors": "true", "cors-allow-origin": origins}))
    assert (result.serves("/"), result.site.origins) == ("a", listed)
    assert "Access-Control" not in str(result.site.rules)
    assert "'https://*.example' is not allowed" in result.problem("x", "Warning")


def test_an_ignored_response_header_leaves_the_others() -> None:
    snippet = """
        more_set_headers "X-Upstream: $upstream_addr" "X-Frame-Options: DENY";
        add_header Access-Control-Allow-Origin *;
        add_header Access-Control-Allow-Credentials true;
    """
    [rule] = Result(ingress("x", {"/": "a"}, {"configuration-snippet": snippet})).site.rules
    headers = {"X-Frame-Options": "DENY", "Access-Control-Allow-Origin": "*"}
    assert [*map(json.loads, rule.plugins)] == [{"headers": {"response": {"set": headers}}}]


def test_origins_apply_only_if_every_ingress_of_the_host_allows_them() -> None:
    cors = {"enable-cors": "true", "cors-allow-origin": "https://App.example:443"}
    api = ingress("api", {"/api": "a"}, cors)
    assert Result(api, ingress("solver", {CHALLENGE: "b"})).site.origins == ("https://app.example",)
    result = Result(api, ingress("admin", {"/admin": "b"}))
    assert not result.site.origins
    assert "until every Ingress" in result.problem("api", "Warning")


@pytest.mark.parametrize(
    ("tls", "annotations", "plain_http", "acme", "certificates"),
    [
        (None, {}, True, False, 0),
        ([{"hosts": [HOST]}], {}, False, True, 0),
        (TLS, {}, False, False, 1),
        ([{"secretName": "tls"}], {"ssl-redirect": "false"}, True, False, 1),
        ([{"hosts": ["*.example"], "secretName": "tls"}], {}, False, False, 1),
        ([{"hosts": [HOST], "secretName": "other"}], {}, False, False, 0),
    ],
)
def test_tls(tls: Any, annotations: Any, plain_http: bool, acme: bool, certificates: int) -> None:
    result = Result(
        tls_secret("tls", HOST),
        tls_secret("other", "other.example"),
        ingress("app", {"/": "a"}, annotations, tls=tls),
        ingress("solver", {CHALLENGE: "b"}),
    )
    assert (result.site.plain_http, result.site.acme) == (plain_http, acme)
    assert [each.hostnames for each in result.translation.certificates] == [(HOST,)] * certificates


def test_a_bounded_number_of_tls_secrets_is_read_by_name() -> None:
    tls = [*TLS, *({"secretName": f"unwatched-{number}"} for number in range(10))]
    objects = objects_of([ingress("app", {"/": "a"}, tls=tls), tls_secret("tls", HOST)])
    expected = {("shop", f"unwatched-{number}") for number in range(8)}
    assert missing_secrets(objects, POLICY) == expected


def test_one_ingress_turns_every_path_of_its_hostname_into_an_expression() -> None:
    result = Result(
        ingress("guarded", {"/": "a"}, GUARD),
        ingress("limited", {"/": "b"}, {"limit-rps": "5"}, path_type="Exact"),
        ingress("open", {"/public": "b"}),
        ingress("regex", {"/docs/.*": "c"}, {"use-regex": "true"}),
    )
    assert [result.serves(path) for path in ("/", "/x", "/Public-keys")] == ["b", "a", "b"]


def test_paths_stay_literal_if_the_rewrite_target_equals_the_path() -> None:
    result = Result(
        ingress("same", {"/": "a"}, {"rewrite-target": "/"}), ingress("x", {"/x.*": "b"})
    )
    assert result.serves("/xy") == "a"
    assert "is literal" in result.problem("x", "Warning")


def test_a_canary_follows_the_expressions_of_its_primary() -> None:
    canary = ingress("canary", {"/v[0-9]": "b"}, {"canary": "true", "canary-weight": "100"})
    assert Result(ingress("primary", {"/v[0-9]": "a"}, REGEX), canary).serves("/v1") == "b"


def test_the_newest_ingress_with_too_many_expressions_is_rejected() -> None:
    many = {f"/{number}": "b" for number in range(MAX_REGEXES)}
    result = Result(ingress("old", {"/old": "a"}, REGEX), ingress("new", many))
    desired = compile_site(result.site, POLICY)
    assert [source.name for source in desired.failures] == ["new"]
    app_rules.read(desired.rules)


def test_another_tenants_regular_expression_widens_nothing() -> None:
    guarded = ingress("guarded", {"/admin": "a"}, GUARD)
    rival = ingress("rival", {"/x": "b"}, {"use-regex": "true"}, namespace="rival")
    assert Result(guarded, rival).site == Result(guarded).site


def test_status() -> None:
    served = ingress("served", {"/": "missing"})
    refused = ingress("refused", {"/a": "a"})
    rejected = ingress("rejected", {"/b": "a"}, {"configuration-snippet": "x"})
    source = parse("Ingress", refused).manifest.source
    outcome = ApplyOutcome(failures={source: rejection(source, "Refused", "")})
    translation = Result(served, refused, rejected).translation
    statuses = IngressStatuses(translation, outcome, ["192.0.2.1", "lb.example"], {})
    status = statuses.of(parse("Ingress", served))
    assert status == {
        "loadBalancer": {"ingress": [{"ip": "192.0.2.1"}, {"hostname": "lb.example"}]}
    }
    assert statuses.of(parse("Ingress", served | {"status": status})) is None
    assert statuses.of(parse("Ingress", ingress("foreign", {}))) is None
    for item, reason in ((refused, "Refused"), (rejected, "UnsupportedAnnotation")):
        ports = [{"port": 80, "protocol": "TCP", "error": f"smartgw.io/{reason}"}]
        assert statuses.of(parse("Ingress", item)) == {
            "loadBalancer": {"ingress": [{"ports": ports}]}
        }
        # external-dns would delete the records of an Ingress that lost its address.
        published = {"loadBalancer": {"ingress": [{"ip": "192.0.2.9"}]}}
        kept = statuses.of(parse("Ingress", item | {"status": published}))
        assert kept == {"loadBalancer": {"ingress": [{"ip": "192.0.2.9", "ports": ports}]}}
        assert statuses.of(parse("Ingress", item | {"status": kept})) is None
        assert statuses.of(parse("Ingress", served | {"status": kept})) == status


@pytest.mark.parametrize(
    ("name", "fix"),
    [
        ("auth-ulr", "did you mean auth-url?"),
        ("whitelist-source-ranges", "did you mean whitelist-source-range?"),
        ("auth-tls-secret", "client certificates"),
        ("global-rate-limit", "use limit-rps"),
    ],
)
def test_only_a_misspelled_annotation_gets_a_suggestion(name: str, fix: str) -> None:
    result = Result(ingress("typo", {"/": "a"}, {name: "x"}))
    assert fix in result.problem("typo")
    assert result.serves("/") == 503


@pytest.mark.parametrize(
    ("guarded", "open_path", "path", "is_guarded"),
    [
        ("/api(/|$)(.*)", "/api/v1", "/api/v1/users", True),
        ("/api(/|$)(.*)", "/api/v1/(.*)", "/api/v1/users", True),
        ("/api(/|$)(.*)", "/api", "/api", True),
        ("/(.*)", "/ui", "/ui", True),
        ("/api(/|$)(.*)", "/api/v1(/|$)(.*)", "/api/v1/users", False),
        ("/api(/|$)(.*)", "/api/public/docs", "/api/public/docs", False),
        ("/api(/|$)(.*)", "/apiary", "/apiary", False),
        ("/()(.*)", "/oauth2", "/oauth2", False),
        ("/(/|$)(.*)", "/oauth2", "/oauth2", False),
        ("/api/v1", "/api(/|$)(.*)", "/api/v1", False),
        ("/a|/admin", "/", "/x/admin", True),
    ],
)
def test_the_longest_expression_wins_as_in_nginx(
    guarded: str, open_path: str, path: str, is_guarded: bool
) -> None:
    result = Result(
        ingress("open", {open_path: "a"}),
        ingress("guarded", {guarded: "b"}, GUARD | {"use-regex": "true"}),
    )
    assert result.serves(path) == ("b" if is_guarded else "a")
    assert ("is not guarded" in result.problem("guarded", "Warning")) == (guarded == "/api/v1")


def test_a_namespace_over_its_limit_keeps_its_guarded_paths_closed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    result = Result(
        ingress("open", {"/": "a"}, namespace="rival"),
        ingress("guarded", {"/admin": "b", "/staff": "b"}, GUARD),
        policy=replace(POLICY, tenants={}),
    )
    monkeypatch.setattr(limits, "MAX_RULES", 1)
    (result.sites[HOST],) = limits.within_limits(result.translation)[0].sites
    assert result.serves("/admin") == 503
    assert result.serves("/") == "a"


@pytest.mark.parametrize("covered", [True, False])
def test_a_hostname_that_tls_omits_uses_a_certificate_that_covers_it(covered: bool) -> None:
    tls = [{"hosts": ["other.example"], "secretName": "tls"}]
    certificate = tls_secret("tls", HOST if covered else "other.example")
    result = Result(ingress("web", {"/": "a"}, tls=tls), certificate)
    assert bool(result.translation.certificates) == covered
    assert result.site.plain_http != covered
    assert (f"does not list {HOST}" in result.problem("web", "Warning")) != covered


def test_annotations_without_effect_in_ingress_nginx() -> None:
    annotations = {"server-snippet": "ssl_verify_client off;", "x-forwarded-prefix": "/a"}
    result = Result(ingress("web", {"/": "a"}, annotations))
    assert result.serves("/") == "a"
    assert "X-Forwarded-Prefix" not in str(result.site.rules)
