"""The labels that Docker containers and Kubernetes Services share."""

import pytest

from smartgw_hosts.containers.labels import NETWORK_LABEL, LabelError, parse_labels
from smartgw_hosts.containers.model import BackendTls, Container, Labels


def test_all_labels_reach_the_container() -> None:
    (labels,) = parse_labels(
        {
            "smartgw.app": "shop",
            "smartgw.port": "3000",
            "smartgw.network": "backend",
            "smartgw.version": "2.0",
            "smartgw.weight": "5",
            "smartgw.http2": "True",
            "smartgw.health-path": "/healthz",
            "smartgw.host-header": "localhost:3000",
            "smartgw.hostnames": "Shop.example.com, www.example.com,shop.example.com",
            "smartgw.deployment": "canary",
            "other": "",
        }
    )
    assert (labels.port, labels.network) == (3000, "backend")
    assert labels.container(name="a", address=("10.0.0.1", 1), source="s") == Container(
        name="a",
        app="shop",
        address=("10.0.0.1", 1),
        source="s",
        version="2.0",
        weight=5,
        http2=True,
        health_path="/healthz",
        host_header="localhost:3000",
        hostnames=("shop.example.com", "www.example.com"),
        deployment="canary",
    )


def test_only_the_app_is_required() -> None:
    assert parse_labels({"io.smartgw.builder": "x"}) == []
    assert parse_labels({"smartgw.app": "a", "smartgw.port": "http"}) == [Labels("a", port="http")]
    with pytest.raises(LabelError, match=r"smartgw\.app is missing"):
        parse_labels({"smartgw.port": "80"})


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("app", ""),
        ("app", "Shop"),
        ("app", "shop.example.com"),
        ("app", "sh\nop"),
        ("port", "0"),
        ("port", "65536"),
        ("port", "80/tcp"),
        ("port", "٨٠"),
        ("weight", "0"),
        ("weight", "9" * 5000),
        ("version", "\ud800"),
        ("http2", "maybe"),
        ("health-path", "healthz"),
        ("health-path", "/ HTTP/1.1\r\nX: y"),
        ("host-header", "a\r\nX: y"),
        ("hostnames", ""),
        ("hostnames", "https://example.com"),
        ("hostnames", "10.0.0.1"),
        ("hostnames", ",".join(f"n{number}.example" for number in range(17))),
        ("deployment", "a/b"),
    ],
    ids=lambda text: ascii(text[:12]),
)
def test_an_invalid_value_is_reported_safely(name: str, value: str) -> None:
    with pytest.raises(LabelError, match=rf"^label smartgw\.{name} is [ -~]{{1,250}}\Z"):
        parse_labels({"smartgw.app": "shop", f"smartgw.{name}": value})


@pytest.mark.parametrize(
    ("label", "advice"),
    [
        ("smartgw.health_path", "did you mean smartgw.health-path?"),
        ("SmartGW.App", "did you mean smartgw.app?"),
        ("smartgw.tls", "the labels are smartgw.app, smartgw.port, smartgw.version"),
        (NETWORK_LABEL, "the labels are"),
    ],
)
def test_an_unknown_label_is_never_ignored(label: str, advice: str) -> None:
    with pytest.raises(LabelError) as raised:
        parse_labels({label: "x"}, unsupported=[NETWORK_LABEL])
    assert advice in str(raised.value)


def shop(text: str) -> dict[str, str]:
    """Return the labels for a text such as "port=80 path=/api"."""
    pairs = (item.split("=") for item in f"app=shop {text}".split())
    return {f"smartgw.{name}": value for name, value in pairs}


def test_groups_and_paths() -> None:
    parsed = parse_labels(shop("path=/a/,/b policy=staff ui.app=admin ui.port=81 ui.https=true"))
    assert parsed == [
        Labels("shop", path="/a", policy="staff"),
        Labels("shop", path="/b", policy="staff"),
        Labels("admin", port=81, policy="staff", tls=BackendTls(), group="ui"),
    ]
    assert len({labels.suffix for labels in parsed}) == 3
    assert parse_labels(shop("path=/hooks ui.path=/ ui.policy=staff"))


@pytest.mark.parametrize(
    ("text", "message"),
    [
        *((f"path={path}", "a prefix") for path in ("", "a", "/a/..", "/a//b", "/{a}", "/%61")),
        ("strip-path=true", "add smartgw.path"),
        ("ui.port=81", "set smartgw.ui.app"),
        ("ui.path=/admin ui.policy=staff", "without policy staff"),
        ("path=/a strip-path=true ui.path=/admin ui.policy=staff", "without policy staff"),
    ],
)
def test_unsafe_paths_are_rejected(text: str, message: str) -> None:
    with pytest.raises(LabelError, match=message):
        parse_labels(shop(text))


def test_a_group_on_the_same_port_connects_in_the_same_way() -> None:
    _, same, other = parse_labels(
        shop("https=true health-path=/up version=2 a.path=/a b.path=/b b.port=81")
    )
    assert (same.tls, same.health_path, same.version) == (BackendTls(), "/up", "2")
    assert (other.tls, other.health_path, other.version) == (None, None, "2")
