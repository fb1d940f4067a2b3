"""Tests model catalogs and deployment selection."""

from typing import Any

import pytest

from smartgw.base.errors import Reason
from smartgw.features.apps.access_config import read_access_config, write_access_config
from smartgw.features.apps.records import app_key, register
from smartgw.features.models.data.body_reader import BadCall
from smartgw.features.models.data.held_body import HeldBody
from smartgw.features.models.data.requested_model import requested_model
from smartgw.routing.access_config import AppProtocol
from smartgw.routing.model_catalog import AppAvailability, Deployment, candidates
from smartgw.state.kinds import decode, encode
from smartgw.telemetry.counters import Counters
from smartgw.telemetry.outcomes import OUTCOME_BY_REASON, totals

MODELS: dict[str, Any] = {
    "llama-3": [
        {"id": "stable", "app": "llama", "weight": 90},
        {"id": "canary", "app": "llama-next", "weight": 10, "priority": 1, "llm": {"model": "x"}},
    ],
    "acme/größe": [],
}


def test_a_record_has_the_catalog() -> None:
    """A catalog is an app with models that uses the `llm` protocol."""
    access = read_access_config({"catalog": {"models": MODELS, "default": "llama-3"}})
    assert access is not None
    assert access.protocol is AppProtocol.LLM
    app = register(app_id="acme", access=access)
    assert decode(app_key("acme"), encode(app)) == app
    written = write_access_config(access)["catalog"]
    assert written == {"models": MODELS, "default": "llama-3"}
    assert write_access_config(read_access_config({"catalog": written}))["catalog"] == written


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ([], ": "),
        ({"models": {"a\n": []}}, "control characters"),
        ({"models": {"*": []}}, r"/models/\*: .* pattern; .* apps create APP --protocol llm"),
        ({"models": {"llama*": []}}, r"/models/llama\*: .* cannot be a pattern"),
        ({"models": {"a/b": [{"id": "x y", "app": "llama"}]}}, "models: a/b: 0: id: "),
        ({"models": {"a/b": [{"id": "x", "app": "a\n"}]}}, "/models/a~1b/0/app: "),
        ({"models": {"a": [{"id": "x", "app": "llama", "weight": -1}]}}, "models: a: 0: weight: "),
        ({"models": {"a": [{"id": "x", "app": "1"}, {"id": "x", "app": "2"}]}}, "same id"),
        ({"models": {}, "default": "a"}, "/default: is not one of the models"),
        ({"models": {}, "fallback_on": {"a": [500]}}, "/fallback_on/a: is not one of the models"),
        ({"models": {"a": []}, "fallback_on": {"a": [504]}}, "fallback_on: a: 0: .* 500 or 502"),
        ({"models": {}, "model": "a"}, "model: unknown field"),
    ],
)
def test_a_catalog_is_read_strictly(value: object, message: str) -> None:
    """An invalid catalog is rejected with the location of the error."""
    with pytest.raises(ValueError, match=message):
        read_access_config({"catalog": value})


def test_priority_comes_before_locality_and_weight() -> None:
    """A peer's hosts come before a lower priority, and unavailable local hosts come last."""
    deployments = (
        Deployment("spare", "provider", weight=1_000, priority=1),
        Deployment("down", "gone"),
        Deployment("gpu", "llama"),
        Deployment("drained", "llama", weight=0),
        Deployment("off", "suspended"),
    )
    standings = {
        "spare": AppAvailability.SERVING,
        "down": AppAvailability.AWAY,
        "gpu": AppAvailability.SERVING,
        "drained": AppAvailability.SERVING,
    }

    def order(*, peers: bool) -> list[str]:
        found = candidates(deployments, standings, lambda: 0.9, peers=peers)
        return [
            candidate.deployment.deployment_id + "@peers" * candidate.remote for candidate in found
        ]

    assert order(peers=False) == ["gpu", "spare", "down"]
    assert order(peers=True) == ["gpu", "gpu@peers", "down@peers", "spare", "spare@peers", "down"]
    standings = {"gpu": AppAvailability.FULL}
    assert order(peers=False) == []


@pytest.mark.parametrize(
    ("llm", "message"),
    [
        ({"output": 0}, "models: m: 0: llm: output: .* greater than or equal to 1"),
        ({"temperature": 1}, "models: m: 0: llm: temperature: unknown field"),
        ({"paths": {}}, "models: m: 0: llm: paths: unknown field"),
        ({"bytes_per_token": 0}, 'model "m", deployment "gpu": .* greater than 0'),
    ],
)
def test_invalid_deployment_settings_are_rejected(llm: object, message: str) -> None:
    models = {"m": [{"id": "gpu", "app": "llama", "llm": llm}]}
    with pytest.raises(ValueError, match=f"^catalog: {message}"):
        read_access_config({"catalog": {"models": models}})


FORM = b'--X\r\nContent-Disposition: form-data; name="model"\r\n\r\na\r\n--X--\r\n'


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (
            b"a\r\n--X--",
            b'a\r\n--X\r\nContent-Disposition: form-data; name="model"\r\n\r\nb\r\n--X--',
        ),
        (
            b"a\r\n--X--",
            b'a\r\n--X\r\nContent-Disposition: form-data; name="Model"\r\n\r\nb\r\n--X--',
        ),
        (b"a\r\n--X--", b"a\n--X--"),
        (b"--X--\r\n", b"--X--\r\nmore"),
        (b"--X--", b"--Xmas"),
        (b'name="model"', b'name="mo\\del"'),
        (b'name="model"', b'name="a"; name="model"'),
        (b'name="model"', b"name*=UTF-8''model"),
        (b'name="model"', b'name="a"\nContent-Disposition: form-data; name="model"'),
        (b"\r\n\r\na", b"\r\nContent-Transfer-Encoding: base64\r\n\r\nYQ=="),
        (b"\r\n\r\na", b"\r\n\r\n\xff"),
        (b"--X\r\n", b"preamble--X\r\n"),
    ],
)
def test_ambiguous_form_is_rejected(before: bytes, after: bytes) -> None:
    """A host must never read a different model than the gateway did."""
    kind = b"Multipart/Form-Data; boundary=X"
    for form in (FORM, FORM.replace(before, after, 1)):
        body = HeldBody(is_json=False)
        body.feed(form)
        if form == FORM:
            assert requested_model(body, kind, None) == "a"
        else:
            with pytest.raises(BadCall):
                requested_model(body, kind, None)


def test_each_request_is_counted_once() -> None:
    """Every request maps to an outcome, with or without an error reason."""
    assert OUTCOME_BY_REASON.keys() == set(Reason)
    counters = Counters()
    counters.requests[:] = [1, 1, 20, 0, 5, 4]
    counters.refused[:] = [0, 0, 1, 0, 2, 3]
    counters.gateway_errors[Reason.UPSTREAM_TIMEOUT] = 2
    counters.gateway_errors[Reason.SATURATED] = 4
    found = totals(counters)
    assert {name: count for name, count in found.items() if count} == {
        **{"served": 23, "app_error": 1, "cancelled": 1, "timed_out": 2, "shed": 4}
    }
