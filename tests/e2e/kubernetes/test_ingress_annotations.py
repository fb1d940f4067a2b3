"""The annotations of ingress-nginx, translated, compiled and served by a real gateway."""

import base64
import contextlib
import json
from collections import Counter
from collections.abc import Iterator
from itertools import count
from typing import Any

import dns.message
import dns.rdatatype
import dns.rrset
import pytest

from smartgw.kubernetes.compiler import DesiredApp, compile_backend, compile_site
from smartgw.kubernetes.ingress import translate_ingresses
from smartgw.kubernetes.model import DEFAULT_TENANT, Backend, IngressClass, TranslationSettings
from tests.support.apps.upstreams import Connection, Request, Upstream, per_request
from tests.support.dns.resolvers import Resolver, respond_nxdomain
from tests.support.dns.system_resolver import (
    NEEDS_ROOT,
    GatewayWithResolver,
    can_replace_resolver,
    name_server_address,
)
from tests.support.gateways.gateway import BASE_DOMAIN, Cluster, Gateway, wait_until
from tests.support.kubernetes.ingresses import (
    CLASS_NAME,
    Object,
    ingress,
    objects_of,
    password_hash,
    secret,
    service,
)
from tests.support.processes.servers import Nats

SERVICES = ("web", "api", "next")
BASIC_AUTH = {"auth-type": "basic", "auth-secret": "users", "auth-realm": 'The "staff" area'}
USERS = secret("users", {"auth": f"# staff\nanna:{password_hash('sesame')}\n"})
PASSWORD = "Authorization: Basic " + base64.b64encode(b"anna:sesame").decode()
_hostnames = (f"site{number}.example" for number in count())


def _cluster_dns(query: dns.message.Message) -> dns.message.Message:
    question = query.question[0]
    if question.name.to_text() != "login.shop.svc.cluster.local.":
        return respond_nxdomain(query)
    answer = dns.message.make_response(query)
    if question.rdtype == dns.rdatatype.A:
        answer.answer.append(dns.rrset.from_text(question.name, 1, "IN", "A", "127.0.0.1"))
    return answer


def _echo(name: str) -> Any:
    def reply(connection: Connection) -> None:
        while True:
            request = connection.request()
            headers = {key.decode().lower(): value.decode() for key, value in request.headers}
            echo = {"service": name, "target": request.raw_target.decode(), "headers": headers}
            cookies = [f"Set-Cookie: {headers['x-cookie']}"] if "x-cookie" in headers else []
            connection.reply(json.dumps(echo).encode(), "200 OK", "X-RateLimit-Limit: 7", *cookies)

    return reply


def _put(gateway: Gateway, desired: DesiredApp) -> None:
    for suffix, body in (("", desired.app), ("/rules", desired.rules)):
        if body is not None:
            status, response = gateway.internal(
                f"/api/v3/apps/{desired.app_id}{suffix}?force=true", "PUT", body
            )
            assert status in (200, 201), response


@pytest.fixture(scope="module")
def gateway(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Gateway]:
    """A gateway with a host for each Service and, if possible, the resolver of a pod."""
    resolv_conf = tmp_path_factory.mktemp("dns") / "resolv.conf"
    address = name_server_address()
    resolv_conf.write_text(
        f"nameserver {address[0]}\n"
        "search smartgw.svc.cluster.local svc.cluster.local cluster.local\noptions ndots:5\n"
    )
    with Nats(jetstream=True) as nats, contextlib.ExitStack() as cleanup:
        cluster = Cluster(nats=nats)
        cleanup.callback(cluster.stop)
        if can_replace_resolver(resolv_conf):
            cleanup.callback(Resolver(_cluster_dns, address).close)
            in_pod = GatewayWithResolver(cluster)
            in_pod.resolver = resolv_conf
            [started] = cluster.start(in_pod)
        else:
            started = cluster.gateway()
        for name in SERVICES:
            desired = compile_backend(Backend("shop", name, 80), DEFAULT_TENANT)
            _put(started, desired)
            cluster.host(_echo(name), desired.app_id)
        yield started


class Site:
    """A hostname that only one test uses."""

    def __init__(self, gateway: Gateway) -> None:
        self.gateway = gateway
        self.hostname = next(_hostnames)
        self._objects = [*map(service, SERVICES), USERS]

    def add(self, paths: dict[str, str], annotations: dict[str, str], **options: Any) -> None:
        name = f"ingress-{len(self._objects)}"
        self._objects.append(ingress(name, paths, annotations, host=self.hostname, **options))

    def serve(self, *others: Object) -> None:
        policy = TranslationSettings(classes={CLASS_NAME: IngressClass(address="shared")})
        [site] = translate_ingresses(objects_of([*self._objects, *others]), policy).sites
        desired = compile_site(site, policy)
        assert not desired.failures
        for backend in desired.backends:
            _put(self.gateway, compile_backend(backend, DEFAULT_TENANT))
        _put(self.gateway, desired)
        # Only rules refuse a dot segment.
        wait_until(lambda: self.get("/../x").status == 400)

    def get(self, target: str, *headers: str, method: str = "GET", body: bytes = b"") -> Any:
        return self.gateway.request(self.hostname, target, method, *headers, body=body)

    def echo(self, target: str, *headers: str) -> dict[str, Any]:
        response = self.get(target, *headers)
        assert response.status == 200, response.body
        return dict(json.loads(response.body))


@pytest.fixture
def site(gateway: Gateway) -> Site:
    return Site(gateway)


def test_a_cookie_covers_the_base_domain_until_another_tenant_uses_it(site: Site) -> None:
    """Login servers such as Authelia share their session with the whole domain."""
    site.add({"/": "web"}, {})
    site.serve()
    cookie = f"session=1; Domain={BASE_DOMAIN}"

    def received() -> object:
        return site.get("/", f"X-Cookie: {cookie}").header("set-cookie")

    assert received() == cookie
    assert site.gateway.internal("/api/v3/tenants/acme", "PUT", {})[0] == 201
    assert site.gateway.internal("/api/v3/apps/bank", "PUT", {"tenant": "acme"})[0] == 201
    wait_until(lambda: received() == "session=1")
    site.gateway.internal("/api/v3/apps/bank", "DELETE")
    wait_until(lambda: received() == cookie)


def test_a_rewrite_does_not_turn_a_segment_into_a_hostname(site: Site) -> None:
    """A host that parses `//x/admin` as a URL would serve the guarded `/admin`."""
    kind = "ImplementationSpecific"
    site.add({"/app/(.*)": "web"}, {"rewrite-target": "/$1"}, path_type=kind)
    site.add({"/app/(admin.*)": "web"}, {"rewrite-target": "/$1", **BASIC_AUTH}, path_type=kind)
    site.serve()
    assert site.get("/app/admin").status == 401
    assert site.get("/app//admin").status == 400
    assert site.echo("/app//x/admin")["target"] == "/x/admin"


def test_basic_auth(site: Site) -> None:
    site.add({"/": "web"}, {})
    site.add({"/admin": "api"}, BASIC_AUTH, path_type="ImplementationSpecific")
    site.serve()
    refused = site.get("/admin")
    assert refused.status == 401
    assert refused.header("www-authenticate").startswith('Basic realm="The staff area"')
    wrong = "Authorization: Basic " + base64.b64encode(b"anna:guess").decode()
    assert site.get("/admin", wrong).status == 401
    echo = site.echo("/admin/users", PASSWORD)
    assert (echo["service"], echo["headers"]["host"]) == ("api", site.hostname)
    assert "authorization" not in echo["headers"]
    assert site.echo("/")["service"] == "web"
    # As in nginx, the guard covers every path that starts with these characters.
    assert site.get("/admin.php").status == 401
    for spelling in ("/ADMIN", "//admin", "/%2561dmin", "/Admin.php"):
        assert site.get(spelling).status == 400


def test_source_ranges(site: Site) -> None:
    site.add({"/office": "web"}, {"whitelist-source-range": "192.0.2.0/24, 2001:db8::/32"})
    site.add({"/local": "web"}, {"allowlist-source-range": "192.0.2.7,127.0.0.9/8"})
    both = {"allowlist-source-range": "127.0.0.1/32", "denylist-source-range": "127.0.0.0/8"}
    site.add({"/both": "web"}, both)
    site.add({"/others": "web"}, {"denylist-source-range": "192.0.2.0/24"})
    site.serve()
    statuses = [site.get(path).status for path in ("/office", "/local", "/both", "/others")]
    assert statuses == [403, 200, 403, 200]
    assert site.get("/office", "X-Forwarded-For: 192.0.2.1", "X-Real-IP: 192.0.2.1").status == 403


def _login(connection: Connection, request: Request) -> None:
    if request.header("cookie") == "session=1":
        connection.reply(b"", "202 Accepted", "X-User: anna")
    else:
        connection.reply(b"", "401 Unauthorized")


@pytest.mark.parametrize(
    "url",
    [
        "http://login.shop.svc.cluster.local:{port}/oauth2/auth",
        "http://login.shop.svc:{port}/oauth2/auth",
        "https://$host/oauth2/auth",
    ],
)
def test_auth_url_to_a_service(site: Site, url: str) -> None:
    if not isinstance(site.gateway, GatewayWithResolver):
        pytest.skip(NEEDS_ROOT)
    with contextlib.closing(Upstream(per_request(_login))) as login:
        annotations = {
            "auth-url": url.format(port=login.port),
            "auth-signin": "https://$host/oauth2/start?rd=$escaped_request_uri",
            "auth-response-headers": "X-User, X-Groups",
        }
        site.add({"/": "web"}, annotations)
        site.add({"/oauth2": "login"}, {})
        site.serve(service("login", port=login.port))
        refused = site.get("/orders?page=2", "X-Original-URL: http://open.example/")
        location = f"https://{site.hostname}/oauth2/start?rd=/orders%3Fpage%3D2"
        assert (refused.status, refused.header("location")) == (302, location)
        [asked] = login.requests
        assert asked.raw_target == b"/oauth2/auth"
        host = url.format(port=login.port).split("/")[2].replace("$host", site.hostname)
        assert asked.header("host") == host
        assert asked.header("x-original-url") == f"http://{site.hostname}/orders?page=2"
        headers = site.echo("/", "Cookie: session=1", "X-User: root", "X-Groups: all")["headers"]
        assert (headers["x-user"], headers.get("x-groups")) == ("anna", None)
    assert site.get("/", "Cookie: session=1").status == 503


def test_auth_snippet_method_and_variables(site: Site) -> None:
    if not isinstance(site.gateway, GatewayWithResolver):
        pytest.skip(NEEDS_ROOT)
    with contextlib.closing(Upstream(per_request(_login))) as login:
        annotations = {
            "auth-url": f"http://login.shop.svc:{login.port}?group=staff",
            "auth-method": "POST",
            "auth-signin": "https://login.example?rm=$request_method",
            "auth-snippet": """
                proxy_set_header X-Forwarded-Method $request_method;
                proxy_set_header X-Forwarded-Host $http_host;
                proxy_set_header X-Role staff;
            """,
            "configuration-snippet": """
                auth_request_set $user $upstream_http_x_user;
                proxy_set_header X-User $user;
            """,
        }
        site.add({"/": "web"}, annotations)
        site.serve()
        refused = site.get("/a", "X_Role: any", "X-Role: any", "X-Real-IP: ::2", method="DELETE")
        location = f"https://login.example?rm=DELETE&rd=http://{site.hostname}/a"
        assert (refused.status, refused.header("location")) == (302, location)
        [sent] = login.requests
        assert (sent.method, sent.raw_target) == ("POST", b"/?group=staff")
        expected = {
            "x-forwarded-method": "DELETE",
            "x-forwarded-host": site.hostname,
            "x-auth-request-redirect": "/a",
            "x-real-ip": "127.0.0.1",
            "x-role": "staff",
            "x_role": "",
        }
        assert {name: sent.header(name) for name in expected} == expected
        headers = site.echo("/", "Cookie: session=1", "X-User: root", "X-Real-IP: ::2")["headers"]
        assert (headers["x-user"], headers["x-real-ip"]) == ("anna", "127.0.0.1")
        assert "x-role" not in headers


def test_canary_keeps_the_guards_of_its_primary(site: Site) -> None:
    canary = {"canary-weight": "30", "canary-by-header": "X-Beta", "canary-by-cookie": "beta"}
    site.add({"/": "next"}, {"canary": "true", **canary})
    site.add({"/": "web"}, BASIC_AUTH)
    site.serve()
    for headers in ((), ("X-Beta: always",), ("Cookie: beta=always",)):
        assert site.get("/", *headers).status == 401

    def services(count: int, *headers: str) -> Counter[str]:
        return Counter(site.echo("/", PASSWORD, *headers)["service"] for _ in range(count))

    assert services(20, "X-Beta: always", "Cookie: beta=never") == {"next": 20}
    assert services(20, "X-Beta: never", "Cookie: beta=always") == {"web": 20}
    assert services(20, "X-Beta: other", "Cookie: beta=always") == {"next": 20}
    assert 45 < services(300)["next"] < 135  # 90, give or take 5.6 standard deviations


def test_rewrites_and_redirects(site: Site) -> None:
    regex = {"path_type": "ImplementationSpecific"}
    strip = {"rewrite-target": "/$2", "x-forwarded-prefix": "/api"}
    site.add({"/api(/|$)(.*)": "api"}, strip, **regex)
    site.add({"/old(/|$)(.*)": "api"}, {"rewrite-target": "/v1/$2"}, **regex)
    site.add({"/health": "api"}, {"rewrite-target": "/status"})
    site.add({"/": "web"}, {"rewrite-target": "/", "app-root": "/home"})
    site.add({"/swap/([^/]+)/(.*)": "api"}, {"rewrite-target": "/$2/$1$3"}, **regex)
    site.add({"/find/(.*)": "api"}, {"rewrite-target": "/index.php?q=$1"}, **regex)
    site.add({"/static(.*)": "api"}, {"rewrite-target": "/assets/$1"}, **regex)
    site.add({"/away(.*)": "api"}, {"rewrite-target": "$scheme://new.example$1"}, **regex)
    moved = {"permanent-redirect": "https://new.example$request_uri"}
    site.add({"/moved": "web"}, {**moved, "permanent-redirect-code": "308"})
    site.serve()
    targets = {
        "/api": "/",
        "/api/": "/",
        "/api/a%2Fb/c?x=1": "/a%2Fb/c?x=1",
        "/apix": "/apix",
        "/API/A%0D%0Ab%3F%23%20%25": "/A%0D%0Ab%3F%23%20%25",
        "/swap/a/b/c": "/b/c/a",
        "/find/a&admin=1?x=1": "/index.php?q=a%26admin%3D1&x=1",
        "/old": "/v1/",
        "/old/a": "/v1/a",
        "/health/deep?x": "/status?x",
        "/home/a": "/home/a",
    }
    assert {sent: site.echo(sent)["target"] for sent in targets} == targets
    for traversal in ("/static../keys", "/static%2E%2E%2Fkeys", "/static%252e./keys"):
        assert site.get(traversal).status == 400
    assert site.echo("/api/a")["headers"]["x-forwarded-prefix"] == "/api"
    for target, status, location in (
        ("/", 302, "/home"),
        ("/away@evil.example?a", 302, "http://new.example/@evil.example?a"),
        ("/moved/a?b=1", 308, "https://new.example/moved/a?b=1"),
    ):
        response = site.get(target)
        assert (response.status, response.header("location")) == (status, location)


def test_a_backend_reports_its_own_rate_limit(site: Site) -> None:
    site.add({"/": "web"}, {})
    site.serve()
    assert site.get("/").header("x-ratelimit-limit") == "7"


def test_limits(site: Site) -> None:
    site.add({"/upload": "web"}, {"proxy-body-size": "1k"})
    site.add({"/search": "web"}, {"limit-rpm": "2", "limit-burst-multiplier": "3"})
    site.serve()
    assert site.get("/upload", method="POST", body=bytes(1024)).status == 200
    assert site.get("/upload", method="POST", body=bytes(1025)).status == 413
    assert [site.get("/search").status for _ in range(7)] == [200] * 6 + [429]


@pytest.mark.parametrize("allowed", ["*", "https://app.example"])
def test_cors_preflight_needs_no_password(site: Site, allowed: str) -> None:
    site.add({"/": "web"}, {"enable-cors": "true", "cors-allow-origin": allowed, **BASIC_AUTH})
    site.serve()
    origin = "Origin: https://app.example"
    preflight = site.get("/", origin, "Access-Control-Request-Method: PUT", method="OPTIONS")
    assert (preflight.status, preflight.header("access-control-allow-origin")) == (204, allowed)
    assert "PUT" in preflight.header("access-control-allow-methods")
    assert site.get("/", origin).status == 401
    assert site.get("/", origin, PASSWORD).header("access-control-allow-origin") == allowed


def test_rejected_guards_close_their_paths(site: Site) -> None:
    site.add({"/": "web", "/app": "web"}, {})
    site.add({"/admin": "web"}, {"configuration-snippet": "deny 192.0.2.1;"})
    site.add({"/staff": "web"}, {**BASIC_AUTH, "auth-secret": "missing"})
    site.add({"/app/(?=keys|tokens)": "web"}, {**BASIC_AUTH, "use-regex": "true"})
    site.serve()
    for path in ("/admin/a", "/staff", "/app/keys"):
        assert site.get(path, PASSWORD).status == 503
    assert site.get("/ADMIN").status == 503
    assert site.get("/other").status == 200
