"""Wildcard hostnames, status upstreams and per-request splits on a gateway."""

import ssl
from collections import Counter
from collections.abc import Iterator

import pytest

from smartgw.cli.main import main
from tests.support.api import issuer as issuing
from tests.support.clients.tls import https_get, write_certificate
from tests.support.gateways.gateway import BASE_DOMAIN
from tests.support.gateways.tenant_gateways import Platform, run_platform
from tests.support.processes.servers import free_port

CHANGE = """
[apps.previews]
hostnames = ["*.example.test"]

[apps.fallback]
hostnames = ["*"]

[apps.red]
listener = "red"
hostnames = ["*.example.test"]

[apps.blue]
listener = "blue"
hostnames = ["*.blue.test"]

[rules.fallback]
upstreams = { gone = { status = 410 } }
routes = [{ name = "all", to = "gone" }]

[rules.previews]
upstreams = { broken = { status = 500 }, empty = { hosts = { version = "none" } } }
plugins = [{ headers = { response = { set = { X-App = "previews" } } } }]

[[rules.previews.routes]]
name = "split"
match = [{ path = "/split" }]
to = { hosts = 1, broken = 1 }
split = "requests"

[[rules.previews.routes]]
name = "down"
match = [{ path = "/down" }]
to = { empty = 1, broken = 1 }
split = "requests"

[[rules.previews.routes]]
name = "closed"
match = [{ path = "/closed" }]
plugins = [{ respond = { status = 403, except = ["192.0.2.0/24"] } }]

[[rules.previews.routes]]
name = "moved"
match = [{ path = "/moved" }]
plugins = [{ redirect = { to = "https://{host}/new{query}", status = 301 } }]

[[rules.previews.routes]]
name = "rest"
"""


@pytest.fixture(scope="module")
def https_port() -> int:
    return free_port()


@pytest.fixture(scope="module")
def platform(https_port: int, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Platform]:
    folder = tmp_path_factory.mktemp("wildcards")
    with run_platform(
        hostnames=["api.example.test"],
        listen={"https": [f"127.0.0.1:{https_port}"]},
        certs={"files": [write_certificate(folder, names=["*.example.test"])], "redirect": True},
        processes={"shutdown_delay": 0},
    ) as instance:
        change = folder / "change.toml"
        change.write_text(CHANGE)
        assert smartgw(instance, "apply", str(change), "--wait") == 0
        instance.cluster.host(app="previews")
        yield instance


def smartgw(platform: Platform, *words: str) -> int:
    return main([*words, "--endpoint", platform.url, "--token", issuing.token()])


def test_wildcards_get_only_the_names_that_nothing_else_has(platform: Platform) -> None:
    request = platform.gateway.request
    assert request("A.b.Example.test.:8080").header("x-app") == "previews"
    for hostname in ("example.test", "192.0.2.1"):
        response = request(hostname, "/", "POST", body=b"unread")
        assert (response.status, response.body) == (410, b"410 Gone\n")
    assert not request("api.example.test", "/healthz").header("x-app")
    assert request(f"missing.{BASE_DOMAIN}").status == 404
    for hostname in ("*", ".example.test", ".example.test@red"):
        assert request(hostname).status == 400


def test_https_is_served_where_a_certificate_covers_the_name(
    platform: Platform, https_port: int
) -> None:
    assert https_get(platform.gateway, https_port, "pr-1.example.test").status == 200
    redirect = platform.gateway.request("pr-1.example.test", "/a")
    assert redirect.header("location") == f"https://pr-1.example.test:{https_port}/a"
    with pytest.raises(ssl.SSLError, match=r"(?i)unrecognized.name"):
        https_get(platform.gateway, https_port, "a.b.example.test")


@pytest.mark.parametrize(("path", "other_status"), [("/split", 200), ("/down", 503)])
def test_one_callers_requests_are_split_and_a_status_takes_no_part_in_fallback(
    platform: Platform, path: str, other_status: int
) -> None:
    responses = [platform.gateway.request("a.b.example.test", path) for _ in range(60)]
    statuses = Counter(response.status for response in responses)
    assert statuses.keys() == {500, other_status}
    assert {response.header("x-app") for response in responses} == {"previews"}
    assert not any(response.header("set-cookie") for response in responses)


def test_conflicts_name_the_pattern_and_its_listener(platform: Platform) -> None:
    body = {"listener": "red", "hostnames": ["a.test", "*.example.test"]}
    error = platform.call("PUT", "apps/second", body).body["error"]
    assert (error["reason"], error["pointer"]) == ("name_taken", "/hostnames/1")
    assert "*.example.test on listener red is already used" in error["message"]
    assert platform.call("PUT", "apps/second", {"listener": "red", "label": "x"}).status == 400
    below_base = platform.call("PUT", "apps/second", {"hostnames": [f"*.{BASE_DOMAIN}"]})
    assert "wildcards cannot match" in below_base.body["error"]["message"]


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("apps set red --acme no", "served as *.example.test on listener red"),
        ("explain a.example.test --listener red", "app red, active"),
        ("explain example.test --listener red", "404 unknown_host"),
        ("explain a.example.test --listener blue", "named listener that serves it: red"),
        ("explain A.blue.test:8443 --listener red", "named listener that serves it: blue"),
        ("explain a.example.test/closed", "the respond plugin responds with 403"),
        ("explain a.example.test/closed --client 192.0.2.1", "served by a local host"),
        ("explain a.example.test/moved", "301 response from the app's rules"),
        ("explain red", "app red, active"),
        ("explain previews", "app previews, active"),
        ("explain other.test", "410 response from the app's rules"),
        ("explain intranet", "410 response from the app's rules"),
        ("apps rules show previews", "hosts, broken (per request)"),
    ],
)
def test_commands(
    platform: Platform, capsys: pytest.CaptureFixture[str], words: str, expected: str
) -> None:
    assert smartgw(platform, *words.split()) == 0
    assert expected in capsys.readouterr().out
