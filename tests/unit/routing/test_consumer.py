"""Tests which apps a valid token can call, and how peers evaluate the caller."""

import re
from types import SimpleNamespace
from typing import Any, cast

import pytest

from smartgw.base.errors import Reason
from smartgw.features.apps.access_config import read_access_config
from smartgw.features.apps.records import register
from smartgw.features.certificates.sites import TenantSites
from smartgw.proxy.auth.jwt import Caller, Role, authorize_consumer
from smartgw.routing.access_config import OPEN_ACCESS
from smartgw.routing.consumer import CallerRefusal, Consumer, ConsumerKind, accepts_consumer
from smartgw.state.config_state import ConfigState, Draft, KeyValueEntry
from smartgw.state.kinds import encode, key_of
from smartgw.transport.exchange import Downstream, Exchange, placeholder_request

ISSUER = "https://id.example"
TOKEN = Caller(Role.CALLER, ISSUER, "alice", "alice", frozenset(("invoker",)))
SESSION = Caller(Role.SESSION, ISSUER, "alice", "s-1", frozenset(("invoker",)))


@pytest.mark.parametrize(
    ("callers", "token", "session"),
    [
        (["anyone"], True, True),
        (["keys"], False, False),
        (["sessions"], False, True),
        ([{"issuer": ISSUER, "role": "invoker"}], True, False),
        ([{"issuer": ISSUER, "role": "admin"}], False, False),
        ([{"issuer": ISSUER, "subject": "alice"}], True, False),
        (["keys", {"issuer": "https://evil.example", "role": "invoker"}], False, False),
    ],
)
def test_one_matching_rule_is_enough(callers: list[Any], token: bool, session: bool) -> None:
    """The serving gateway reaches the same result from the forwarded identity."""
    access = read_access_config({"callers": callers}) or OPEN_ACCESS
    for caller, allowed in ((TOKEN, token), (SESSION, session)):
        found = authorize_consumer(caller, access, optional=access.anyone)
        if isinstance(found, CallerRefusal):
            assert (found.reason, allowed) == (Reason.NOT_ALLOWED, False)
        else:
            forwarded = Consumer(found.kind, found.name, found.issuer, found.role)
            assert allowed
            assert accepts_consumer(access, forwarded)


def test_a_session_is_known_by_its_id() -> None:
    """The host receives the same session ID that rate limits use."""
    found = authorize_consumer(SESSION, OPEN_ACCESS, optional=True)
    assert isinstance(found, Consumer)
    assert (found.kind, found.name) == (ConsumerKind.SESSION, "s-1")
    assert found.line == b'x-smartgw-caller: session;id="s-1";issuer="https://id.example"'


def test_redis_keys_reveal_no_identity() -> None:
    """Budget and `rate_limit` keys use an opaque value for each caller."""
    client = SimpleNamespace(client_address=SimpleNamespace(peer="192.0.2.1"))
    exchange = Exchange(cast("Downstream", client), placeholder_request(), 0.0, 30.0)
    assert exchange.caller_key == "192.0.2.1"
    exchange.consumer = Consumer(ConsumerKind.TOKEN, "alice smith", ISSUER)
    assert re.fullmatch("[0-9a-f]+", exchange.caller_key)


def test_no_certificate_names_an_internal_app() -> None:
    """No certificate is ordered or renewed for an internal app."""
    sites, state = TenantSites(), ConfigState()
    for revision, exposure in enumerate(("public", "internal"), 1):
        access = read_access_config({"exposure": exposure})
        app = register(app_id="shop", hostnames=["in.example"], access=access)
        draft = Draft(state)
        draft.apply_entry(KeyValueEntry(key_of(app), encode(app), revision, float(revision)))
        state, _ = draft.build(revision, "bucket")
        assert "in.example" in sites.apply_app(state, "shop")
        assert bool(sites.sites) == (exposure == "public")
