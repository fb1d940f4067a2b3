"""Which settings of other proxies close a container, and which only cause a warning."""

import pytest

from smartgw_hosts.containers.foreign_labels import read_traefik_settings
from smartgw_hosts.containers.labels import CONSENT_LABEL, LabelError, lost_settings, parse_labels

TRAEFIK = read_traefik_settings(
    (),
    [
        "traefik.http.middlewares.to-https.redirectscheme.scheme",
        "traefik.http.middlewares.gzip.compress",
        "traefik.http.middlewares.admin.basicauth.users",
        "traefik.http.middlewares.secured.chain.middlewares",
    ],
)


def labels(text: str) -> dict[str, str]:
    """Return the labels of a site that is fully translated, changed by pairs such as "a=b"."""
    site = (
        "smartgw.app=a smartgw.hostnames=a.test smartgw.port=80 "
        f"routers.a.rule=Host(`a.test`) routers.a.tls=true {CONSENT_LABEL}=traefik.yml"
    )
    pairs = (item.split("=", 1) for item in f"{site} {text}".split())
    prefixes = ("routers.", "services.", "middlewares.")
    return {f"traefik.http.{key}" if key.startswith(prefixes) else key: text for key, text in pairs}


def warnings(text: str) -> list[str]:
    parsed = parse_labels(labels(text), traefik=TRAEFIK)
    return [each.name for each in lost_settings(labels(text), parsed, TRAEFIK)]


@pytest.mark.parametrize(
    "text",
    [
        "traefik.constraint-label=public traefik.docker.network=public",
        "routers.a.entrypoints=lan,websecure",
        "routers.a.middlewares=to-https@docker",
        "routers.b.rule=Host(`a.test`) routers.b.entrypoints=web routers.b.middlewares=to-https",
        "routers.a.rule=Host(`a.test`)&&(PathPrefix(`/a/`)||PathPrefix(`/b`)) smartgw.path=/a,/b",
        "middlewares.s.stripPrefix.prefixes=/api smartgw.path=/api smartgw.strip-path=true "
        "routers.a.rule=PathPrefix(`/api`)&&Host(`a.test`) routers.a.middlewares=s",
        "middlewares.s.stripprefix.prefixes=/api smartgw.path=/api smartgw.strip-path=true "
        "smartgw.admin.path=/admin routers.a.middlewares=s "
        "routers.a.rule=Host(`a.test`)&&(PathPrefix(`/api`)||PathPrefix(`/admin`))",
        "middlewares.s.stripprefix.prefixes=/a middlewares.t.stripprefix.prefixes=/b/ "
        "smartgw.path=/a,/b smartgw.strip-path=true routers.a.middlewares=s,t "
        "routers.a.rule=Host(`a.test`)&&(PathPrefix(`/a`)||PathPrefix(`/b`))",
        "services.a.loadbalancer.server.scheme=https smartgw.https=true",
        "services.a.loadbalancer.server.port=81 smartgw.ui.app=ui smartgw.ui.port=81",
        "services.Web.loadbalancer.server.port=80 routers.a.service=Web@docker",
        "middlewares.Again.retry.attempts=2 routers.a.middlewares=Again",
        "caddy=a.test caddy.reverse_proxy={{upstreams}}",
    ],
)
def test_nothing_is_lost(text: str) -> None:
    assert warnings(text) == []


@pytest.mark.parametrize(
    ("text", "name"),
    [
        ("middlewares.h.headers.stsSeconds=1 routers.a.middlewares=h", "h.headers"),
        ("middlewares.h.headers.accessControlAllowOriginList=*", "h.headers"),
        (
            "middlewares.h.headers.customRequestHeaders.X-Forwarded-Proto=https",
            "h.headers.customrequestheaders.x-forwarded-proto",
        ),
        ("routers.a.middlewares=gzip", "gzip.compress"),
        ("routers.a.entrypoints=web routers.a.tls=false", "plain-http"),
        (
            "routers.b.rule=Host(`a.test`) routers.b.entrypoints=web "
            "routers.b.middlewares=https-redirect@file",
            "plain-http",
        ),
        ("routers.a.rule=Host(`a.test`)||Host(`b.test`)", "b.test"),
        (r"routers.a.rule=HostRegexp(`^(.+)\.test$`)", "a.hostnames"),
        ("routers.a.rule=PathPrefix(`/`)", "a.hostnames"),
        ("services.a.loadbalancer.sticky.cookie=true", "a.sticky"),
        ("traefik.tcp.routers.ssh.rule=HostSNI(`*`)", "traefik.tcp.routers"),
        ("caddy.encode=gzip", "caddy.encode"),
    ],
)
def test_a_harmless_setting_causes_a_warning(text: str, name: str) -> None:
    assert warnings(text) == [name]


@pytest.mark.parametrize(
    ("text", "name"),
    [
        ("middlewares.m.basicAuth.users=anna:x", "m.basicauth"),
        ("middlewares.m.plugin.oidc.secret=x", "m.plugin"),
        ("middlewares.m.ratelimit.average=5", "m.ratelimit"),
        (
            "middlewares.m.headers.customRequestHeaders.Remote-User=",
            "m.headers.customrequestheaders.remote-user",
        ),
        ("middlewares.m.redirectregex.regex=www", "m.redirectregex"),
        ("middlewares.m.stripprefix.prefixes=/api", "m.stripprefix"),
        ("middlewares.m.chain.middlewares=gzip,office", "office"),
        ("routers.a.middlewares=gzip@file", "gzip@file"),
        ("routers.a.middlewares=authelia@docker", "authelia"),
        ("routers.a.middlewares=admin", "admin.basicauth"),
        ("routers.a.middlewares=secured", "secured.chain"),
        ("routers.b.rule=Host(`b.test`) routers.b.entrypoints=web routers.b.middlewares=x", "x"),
        ("routers.b.rule=Host(`a.test`) routers.b.entrypoints=web routers.b.middlewares=x", "x"),
        (
            "routers.a.entrypoints=web routers.a.middlewares=ssl routers.b.rule=Host(`a.test`)",
            "ssl",
        ),
        ("routers.a.middlewares=Gzip", "gzip"),
        ("routers.a.service=login-proxy", "a.service"),
        ("routers.a.entrypoints=https-zerotier", "a.entrypoints"),
        (
            "routers.b.rule=Host(`b.test`)&&PathPrefix(`/hook`) smartgw.path=/,/hook "
            "smartgw.hostnames=a.test,b.test",
            "b.rule",
        ),
        ("routers.a.tls.options=mutual@file", "a.tls"),
        ("routers.a.entrypoints=lan", "a.entrypoints"),
        ("routers.a.entrypoints=wireguard-https", "a.entrypoints"),
        ("routers.a.entrypoints=corp-web", "a.entrypoints"),
        (
            "middlewares.m.stripprefix.prefixes=/api smartgw.path=/api,/admin "
            "smartgw.strip-path=true routers.a.middlewares=m "
            "routers.a.rule=Host(`a.test`)&&(PathPrefix(`/api`)||PathPrefix(`/admin`))",
            "m.stripprefix",
        ),
        ("routers.a.entrypoints=websecure-internal", "a.entrypoints"),
        ("routers.a.rule=Host(`a.test`)&&ClientIP(`10.0.0.0/8`)", "a.rule"),
        ("routers.a.rule=Host(`a.test`)&&!PathPrefix(`/`)", "a.rule"),
        ("routers.a.rule=Host(`a.test`)&&PathPrefix(`/api`)", "a.rule"),
        ("routers.a.service=api@internal", "a.service"),
        ("services.a.loadbalancer.server.port=81", "a.server"),
        ("traefik.frontend.auth.basic=anna:x", "traefik.frontend.auth"),
        ("caddy_0.basic_auth.anna=x", "caddy_0.basic_auth.anna"),
        ("caddy=a.test/api", "caddy"),
    ],
)
def test_a_possible_guard_is_refused_until_it_is_listed(text: str, name: str) -> None:
    with pytest.raises(LabelError, match=f"'{name}'"):
        warnings(f"{text} {CONSENT_LABEL}=other")
    assert name not in warnings(f"{text} {CONSENT_LABEL}=other,{name}")
    assert warnings(f"{text} {CONSENT_LABEL}=true") == []
    assert warnings(f"{text} {CONSENT_LABEL}=Yes") == []


def test_a_container_with_only_tcp_routers_is_refused() -> None:
    with pytest.raises(LabelError, match=r"'traefik\.tcp'"):
        parse_labels({"smartgw.app": "a", "traefik.tcp.routers.a.rule": "ClientIP(`10.0.0.1`)"})


def test_an_entry_point_on_one_address_counts_as_a_guard() -> None:
    arguments = (
        "--entryPoints.a.address 10.0.0.1:8443 --entrypoints.b.address :443 "
        "--entrypoints.metrics.address=127.0.0.1:8082"
    )
    assert read_traefik_settings(arguments.split(), ()) == {"entrypoints.a"}
