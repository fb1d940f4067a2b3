"""Runs key, header, token and scope cases."""

import json
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from smartgw.base.errors import ERROR_SPECS
from smartgw.base.jwks import parse_keys
from smartgw.features.apps.access_config import read_access_config
from smartgw.proxy.auth.api_keys import ApiKey, parse_key_id, scopes_allow, verify_key
from smartgw.proxy.auth.jwt import (
    CredentialRefusal,
    Issuer,
    Role,
    authorize_consumer,
    to_caller_refusal,
    verify_token,
)
from smartgw.routing.access_config import OPEN_ACCESS
from smartgw.routing.consumer import CallerRefusal, may_use_model
from smartgw.routing.credentials import extract_credential, has_key, without_keys
from smartgw_hosts.protocol.enrollment import allows
from tests.support.cases.files import Outcome, lines

SKEW = 30.0


def keys(file: Path) -> Iterator[Outcome]:
    """Which API keys are well formed and grant access to an app."""
    for case in lines(file):
        key_id = parse_key_id(case["text"])
        if "record" not in case:
            yield case_name(case), case["want"], {"id": key_id}
            continue
        key = None if case["record"] is None else api_key_from(case["record"])
        stored_key = key if key is not None and key.key_id == key_id else None
        result = verify_key(case["text"], stored_key, case["app"], case["tenant"], case["now"])
        yield case_name(case), case["want"], client_error(result)


def api_key_from(record: Mapping[str, Any]) -> ApiKey:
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


def fields(file: Path) -> Iterator[Outcome]:
    """The credential extracted from a request, and the headers forwarded."""
    for case in lines(file):
        header_lines = [f"{name}: {value}".encode() for name, value in case["fields"]]
        access = read_access_config({"callers": case["callers"]}) or OPEN_ACCESS
        actual: dict[str, Any]
        if access.checks_credentials:
            result = extract_credential(header_lines, keys_only=any(map(has_key, header_lines)))
            credential, forwarded = result.credential, result.lines
            if not result.valid or (credential is None and not access.anyone):
                yield case_name(case), case["want"], {"status": 401}
                continue
            actual = {"credential": None if credential is None else credential.decode()}
        else:
            actual, forwarded = {"credential": None}, without_keys(header_lines)
        actual["host_gets"] = [line.decode().split(": ", 1) for line in forwarded]
        yield case_name(case), case["want"], actual


def tokens(file: Path) -> Iterator[Outcome]:
    """Which tokens are valid, and which callers they admit to an app."""
    issuers = {
        name: Issuer(
            name,
            issuer["audience"],
            frozenset((Role.CALLER,)),
            parse_keys(json.dumps(issuer["jwks"]).encode()),
            issuer["role_claim"],
        )
        for name, issuer in json.loads(file.with_name("issuers.json").read_text()).items()
    }
    for case in lines(file):
        access = read_access_config({"callers": case["callers"]})
        assert access is not None
        caller = verify_token(case["token"], issuers, now=case["now"], skew=SKEW)
        result = (
            to_caller_refusal(caller)
            if isinstance(caller, CredentialRefusal)
            else authorize_consumer(caller, access, optional=False)
        )
        if isinstance(result, CallerRefusal):
            yield case_name(case), case["want"], {**client_error(result), "caller": None}
        else:
            yield (
                case_name(case),
                case["want"],
                {**client_error(None), "caller": [result.issuer, result.name]},
            )


def scopes(file: Path) -> Iterator[Outcome]:
    """Which requests a key's scopes allow."""
    for case in lines(file):
        key, model = case["key"], case["model"]
        method, target = case["method"].encode(), case["target"].encode()
        allowed = allows(tuple(key["apps"]), case["app"]) and scopes_allow(
            key["scopes"], method, target
        )
        consumer = ApiKey("", "", (), models=tuple(key["models"])).consumer
        allowed = allowed and (model is None or may_use_model(consumer, model))
        yield case_name(case), case["want"], 200 if allowed else 403


def client_error(refusal: CallerRefusal | None) -> dict[str, Any]:
    """Return the rejection as the client sees it."""
    if refusal is None:
        return {"status": 200, "reason": None}
    return {"status": ERROR_SPECS[refusal.reason].status, "reason": refusal.reason.value}


def case_name(case: Mapping[str, Any]) -> str:
    """Return the name of a case for failure reports."""
    return f"{case['id']} {case['why']}"
