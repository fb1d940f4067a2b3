"""Key, header, token and scope cases for `tests.support.cases.admission` (contract 14)."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from smartgw.base.errors import ANSWERS
from smartgw.base.jwks import parse_keys
from smartgw.features.apps.terms import read_terms
from smartgw.proxy.auth.api_keys import ApiKey, id_in, judge_key, may_use
from smartgw.proxy.auth.jwt import Issuer, Refusal, Role, consumer_of, judge, refused
from smartgw.routing.access_policy import OPEN
from smartgw.routing.consumer import CallerRefusal, may_ask
from smartgw.routing.credentials import shown, without_keys
from smartgw_hosts.protocol.enrollment import allows
from tests.support.cases.domains import Outcome, lines

SKEW = 30.0


def keys(folder: Path) -> Iterator[Outcome]:
    """14.4, 14.8: Which API keys are well formed and grant access to an app."""
    for case in lines(folder / "keys.jsonl"):
        key_id = id_in(case["text"])
        if "record" not in case:
            yield name_of(case), case["want"], {"id": key_id}
            continue
        key = None if case["record"] is None else key_of(case["record"])
        known = key if key is not None and key.key_id == key_id else None
        found = judge_key(case["text"], known, case["app"], case["tenant"], case["now"])
        yield name_of(case), case["want"], told(found)


def key_of(record: Mapping[str, Any]) -> ApiKey:
    """Build the API key that a case describes."""
    before = record.get("before")
    return ApiKey(
        record["id"],
        record["sha256"],
        tuple(record["apps"]),
        expires=record["expires"],
        tenant=record["tenant"],
        before=None if before is None else (before["sha256"], before["until"]),
        revoked=0.0 if record["revoked"] else None,
    )


def fields(folder: Path) -> Iterator[Outcome]:
    """14.6, 14.20: The credential extracted from a request, and the headers forwarded."""
    for case in lines(folder / "fields.jsonl"):
        sent = [f"{name}: {value}".encode() for name, value in case["fields"]]
        terms = read_terms({"callers": case["callers"]}) or OPEN
        got: dict[str, Any]
        if terms.asks:
            found = shown(sent)
            credential, passing = found.credential, found.lines
            if not found.valid or (credential is None and not terms.anyone):
                yield name_of(case), case["want"], {"status": 401}
                continue
            got = {"credential": None if credential is None else credential.decode()}
        else:
            got, passing = {"credential": None}, without_keys(sent)
        got["host_gets"] = [line.decode().split(": ", 1) for line in passing]
        yield name_of(case), case["want"], got


def tokens(folder: Path) -> Iterator[Outcome]:
    """14.7: Which tokens are valid, and which callers they admit to an app."""
    cases = [*lines(folder / "tokens.jsonl")]
    if not cases:
        return
    issuers = {
        name: Issuer(
            name,
            told["audience"],
            frozenset((Role.CALLER,)),
            parse_keys(json.dumps(told["jwks"]).encode()),
            told["role_claim"],
        )
        for name, told in json.loads((folder / "issuers.json").read_text()).items()
    }
    for case in cases:
        terms = read_terms({"callers": case["callers"]})
        assert terms is not None
        caller = judge(case["token"], issuers, now=case["now"], skew=SKEW)
        found = (
            refused(caller)
            if isinstance(caller, Refusal)
            else consumer_of(caller, terms, optional=False)
        )
        if isinstance(found, CallerRefusal):
            yield name_of(case), case["want"], {**told(found), "caller": None}
        else:
            yield name_of(case), case["want"], {**told(None), "caller": [found.issuer, found.name]}


def scopes(folder: Path) -> Iterator[Outcome]:
    """14.9: Which requests a key's scopes allow."""
    for case in lines(folder / "scopes.jsonl"):
        key, model = case["key"], case["model"]
        method, target = case["method"].encode(), case["target"].encode()
        may = allows(tuple(key["apps"]), case["app"]) and may_use(key["scopes"], method, target)
        consumer = ApiKey("", "", (), models=tuple(key["models"])).consumer
        may = may and (model is None or may_ask(consumer, model))
        yield name_of(case), case["want"], 200 if may else 403


def told(refusal: CallerRefusal | None) -> dict[str, Any]:
    """Return the rejection as the client sees it."""
    if refusal is None:
        return {"status": 200, "reason": None}
    return {"status": ANSWERS[refusal.reason].status, "reason": refusal.reason.value}


def name_of(case: Mapping[str, Any]) -> str:
    """Return the name of a case for failure reports."""
    return f"{case['id']} {case['why']}"
