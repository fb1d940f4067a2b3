"""Tests records and their stored format."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw.base.reserved_names import default_label
from smartgw.features.apps.access_config import read_access_config
from smartgw.features.apps.records import App, app_key, register
from smartgw.features.hosts.records import enrollment_key
from smartgw.features.kinds import load_kinds
from smartgw.routing.app_config import DEFAULT_CONFIG, AppConfig, AppState
from smartgw.state.kinds import UnreadableRecord, decode, encode, key_of
from smartgw_hosts.protocol.enrollment import Enrollment
from smartgw_hosts.protocol.identity import Identity

load_kinds()  # The constants below encode records during collection.

KEY = Identity.from_seed(bytes(32)).public_key
SHOP = register(
    app_id="shop",
    label="Store",
    hostnames=["www.example.com", "Faß.de", "www.example.com"],
    state="suspended",
    origins=["https://Example.com:443", "http://localhost:3000"],
    cors_passthrough=True,
    limit=50,
    labels={"team": "checkout", "a/b": ""},
)
SLOW = register(app_id="slow", timeouts={"response_headers": 300})
ENROLLMENT = Enrollment("shop-1", KEY, "eu-1", ("shop", "shop-*"), 1_900_000_000.0)
ENROLLMENT_KEY = enrollment_key("eu-1", "shop-1")


def test_app_is_normalized_on_registration() -> None:
    """Equivalent inputs produce the same record."""
    assert (
        App(
            "shop",
            "store",
            ("www.example.com", "xn--fa-hia.de"),
            AppState.SUSPENDED,
            ("http://localhost:3000", "https://example.com"),
            True,
            50,
            (("a/b", ""), ("team", "checkout")),
        )
        == SHOP
    )
    assert SHOP.claims == ("store", "www.example.com", "xn--fa-hia.de")
    origins = frozenset((b"http://localhost:3000", b"https://example.com"))
    assert SHOP.routing_config == AppConfig(AppState.SUSPENDED, origins, True, 50)
    assert register(app_id="shop").routing_config is DEFAULT_CONFIG


@pytest.mark.parametrize(
    ("app_id", "label"), [("shop", "shop"), ("Shop", None), ("a_b", None), ("x" * 64, None)]
)
def test_label_defaults_to_the_app_id(app_id: str, label: str | None) -> None:
    """An app's label defaults to its ID if that is a valid DNS label."""
    assert default_label(app_id) == label
    assert register(app_id=app_id).served_label == label
    assert register(app_id=app_id, label="other").served_label == "other"


@pytest.mark.parametrize("record", [SHOP, register(app_id="ä b"), ENROLLMENT])
def test_record_round_trips(record: App | Enrollment) -> None:
    """A record written at one gateway reads the same at all others."""
    assert decode(key_of(record), encode(record)) == record


def test_keys_are_safe_in_a_subject_and_sort_as_ids_do() -> None:
    """`*`, `>` and `.` are unsafe in NATS subjects."""
    ids = sorted(["a", "ab", "b", "A", "0", "é", "a.b", "*", ">", " ", "x" * 256, "~", "a" * 30])
    keys = [app_key(app_id) for app_id in ids]
    assert all(key.removeprefix("apps.").isalnum() and key.isascii() for key in keys)
    by_bytes = sorted(ids, key=str.encode)
    assert sorted(keys) == [app_key(app_id) for app_id in by_bytes]
    assert enrollment_key("eu-1", "shop-1") == "enrollments.eu-1.shop-1"


def encode_with(record: App | Enrollment, **overrides: object) -> bytes:
    """Return the stored form of a record with some fields overridden."""
    found = json.loads(encode(record)) | overrides
    return json.dumps({k: v for k, v in found.items() if v is not ...}).encode()


@pytest.mark.parametrize(
    ("key", "value", "newer"),
    [
        (app_key("shop"), encode_with(SHOP, v=99), True),
        (app_key("shop"), encode_with(SHOP, v=99, more=1), True),
        (app_key("shop"), encode_with(SHOP, v=0), False),
        (app_key("shop"), encode_with(SHOP, v=True), False),
        (app_key("shop"), encode_with(SHOP, v=...), False),
        (app_key("shop"), encode_with(SHOP, more=1), True),
        (app_key("shop"), encode_with(SHOP, more=1, state="off"), True),
        (app_key("slow"), encode_with(SLOW, timeouts={"idle": 1, "more": 1}), True),
        (app_key("shop"), encode_with(SHOP, limit=...), False),
        (app_key("shop"), encode_with(SHOP, limit=True), False),
        (app_key("shop"), encode_with(SHOP, limit=0), False),
        (app_key("shop"), encode_with(SHOP, state="off"), False),
        (app_key("shop"), encode_with(SHOP, label="Store"), False),
        (app_key("shop"), encode_with(SHOP, hostnames=["Www.example.com"]), False),
        (app_key("shop"), encode_with(SHOP, hostnames=["b.example", "a.example"]), False),
        (app_key("shop"), encode_with(SHOP, hostnames="a.example"), False),
        (app_key("shop"), encode_with(SHOP, hostnames=[1]), False),
        (app_key("shop"), encode_with(SHOP, origins=["https://a.example/"]), False),
        (app_key("shop"), encode_with(SHOP, own_cors=1), False),
        (app_key("shop"), encode_with(SHOP, labels=[]), False),
        (app_key("slow"), encode_with(SLOW, timeouts=None), False),
        (app_key("slow"), encode_with(SLOW, timeouts={"response_headers": 300}), False),
        (app_key("slow"), encode_with(SLOW, timeouts={"response_headers": 0, "idle": None}), False),
        (
            app_key("slow"),
            encode_with(SLOW, timeouts={"response_headers": 1.5, "idle": None}),
            False,
        ),
        (
            app_key("slow"),
            encode_with(SLOW, timeouts={"response_headers": None, "idle": 3601}),
            False,
        ),
        (app_key("shop"), encode_with(SHOP, labels={"a": 1}), False),
        (app_key("shop"), encode_with(SHOP, app_id=1), False),
        (app_key("other"), encode(SHOP), False),
        ("zones.x", encode(SHOP), True),
        (app_key("shop"), encode_with(SHOP, sticky={"cookie": "sid", "more": 1}), True),
        ("tenants.acme", b'{"v":1,"tenant":"acme","quotas":{"more":1}}', True),
        ("apps", encode(SHOP), False),
        (app_key("shop"), b"", False),
        (app_key("shop"), b"[]", False),
        (app_key("shop"), b'{"v":1,"v":1}', False),
        (app_key("shop"), b"[" * 50_000, False),
        (app_key("shop"), b" " * 60_001, False),
        (app_key("shop"), b"\xff", False),
        (ENROLLMENT_KEY, encode_with(ENROLLMENT, key="ed25519:x"), False),
        (ENROLLMENT_KEY, encode_with(ENROLLMENT, key=None), False),
        (ENROLLMENT_KEY, encode_with(ENROLLMENT, expires="2027"), False),
        (ENROLLMENT_KEY, encode_with(ENROLLMENT, apps=["a\n"]), False),
        (ENROLLMENT_KEY, encode_with(ENROLLMENT, host_id="shop-2"), False),
        (ENROLLMENT_KEY, encode_with(ENROLLMENT, cluster="a.b"), False),
    ],
)
def test_unreadable_record_is_not_partially_read(key: str, value: bytes, newer: bool) -> None:
    """A newer or corrupt record is skipped and left unchanged."""
    with pytest.raises(UnreadableRecord) as refused:
        decode(key, value)
    assert refused.value.newer is newer
    assert str(refused.value).isprintable()


def test_timeouts_are_stored_only_when_set() -> None:
    """A record without custom timeouts keeps its original format."""
    assert decode(app_key("slow"), encode(SLOW)) == SLOW
    assert (SLOW.routing_config.response_timeout, SLOW.routing_config.idle_timeout) == (300, None)
    assert json.loads(encode(SLOW))["timeouts"] == {"response_headers": 300, "idle": None}
    assert "timeouts" not in json.loads(encode(SHOP))


@pytest.mark.parametrize("sticky", ["cookie", {"cookie": "sid"}, {"header": "x-a"}, "address"])
def test_sticky_is_stored_only_when_set(sticky: object) -> None:
    """A record without sticky sessions keeps its original format."""
    app = register(app_id="chat", sticky=sticky)
    assert decode(app_key("chat"), encode(app)) == app
    assert app.routing_config.sticky == app.sticky is not None
    assert json.loads(encode(app))["sticky"] == sticky
    assert "sticky" not in json.loads(encode(SHOP))
    with pytest.raises(UnreadableRecord, match="sticky: must be"):
        decode(app_key("chat"), encode_with(app, sticky="cookies"))


@given(st.binary(max_size=200))
def test_arbitrary_bytes_are_skipped(value: bytes) -> None:
    """An unreadable record never causes a crash."""
    with pytest.raises(UnreadableRecord):
        decode(app_key("shop"), value)


def priced_catalog(**price: float | None) -> dict[str, object]:
    deployment = {"id": "a", "app": "gpu", "llm": {"prices": {"*": {"input": 1, **price}}}}
    return {"catalog": {"models": {"small": [deployment]}}}


@pytest.mark.parametrize(
    ("fields", "version"),
    [
        ({"llm": {"output": None, "tools": [], "prices": {"*": {"input": 1}}}}, 1),
        ({"llm": {"tools": ["advisor"]}}, 2),
        ({"llm": {"prices": {"*": {"input": 1, "cache_write": 2}}}}, 2),
        (priced_catalog(), 1),
        (priced_catalog(cache_write=2), 2),
        (priced_catalog(cache_write=None), 2),
    ],
)
def test_an_app_is_stored_with_the_lowest_version(fields: dict[str, object], version: int) -> None:
    stored = encode(App("chat", access=read_access_config({"protocol": "llm", **fields})))
    assert json.loads(stored)["v"] == version
    assert (b"cache_write" in stored or b"tools" in stored) == (version == 2)
