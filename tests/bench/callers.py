"""Gateways and apps for the caller and budget cases."""

import time
from collections.abc import Mapping
from dataclasses import replace
from functools import partial

from smartgw.client.client import ApiEndpoint, response_body, send_api_request
from tests.bench.cases import CALLER_CASES, CHAT_CALL
from tests.bench.measure import LoadTarget
from tests.bench.ours import RULES, with_settings
from tests.bench.proxies import Proxy
from tests.bench.rig import RunningProxy
from tests.bench.site import Launch, Site
from tests.support.api import issuer as issuing

_KEYS = {"callers": ["keys"]}
_METERED = {**_KEYS, "budget": {"app": 1_000_000_000, "caller": 1_000_000_000}}
_RECORDS: Mapping[str, Mapping[str, object]] = {
    "key": _KEYS,
    "token": {"callers": [{"issuer": issuing.NAME, "role": "invoker"}]},
    "buckets": _METERED,
    "routes": _METERED,
    "valkey": _METERED,
    "chat": {**_METERED, "protocol": "llm"},
}
"""App records, keyed by the last word of the case name. Other apps use the defaults."""


def gateways(redis_url: str) -> tuple[Proxy, Proxy]:
    """Return a gateway with in-memory counters and one with counters in this Redis server."""
    shared = partial(with_settings, sections={"redis": {"servers": [redis_url]}})
    return (
        Proxy("smartgw", "counting in memory", _with_issuer),
        Proxy("smartgw_valkey", "counting in a Valkey", shared),
    )


def _with_issuer(site: Site) -> Launch:
    auth = issuing.settings(site.folder)["auth"]
    auth["issuer"][0]["roles"] = ["caller"]
    return with_settings(site, {"auth": auth})


def caller_target(name: str, local: RunningProxy, shared: RunningProxy) -> LoadTarget:
    """Register a case's app, and return the target with its credential and gateway."""
    caller_case = CALLER_CASES[name]
    running, kind = shared if caller_case.shared else local, name.removeprefix("callers-")
    gateway = ApiEndpoint(f"127.0.0.1:{running.site.internal_port}")
    response_body(
        send_api_request(gateway, "PUT", f"/api/v3/apps/{name}", _RECORDS.get(kind, {})), (200, 201)
    )
    if kind == "routes":
        response_body(
            send_api_request(gateway, "PUT", f"/api/v3/apps/{name}/rules", RULES[kind]), (200, 201)
        )
    created = response_body(
        send_api_request(gateway, "POST", "/api/v3/keys", {"apps": [name]}), (201,)
    )
    case, script = caller_case.case, None
    if kind in _RECORDS:
        token = issuing.token("caller", roles="invoker", exp=time.time() + 86_400)
        header = f"Authorization: Bearer {token if kind == 'token' else created['key']}"
        case = replace(case, headers=(*case.headers, header))
    if case.body:
        script = running.site.folder / f"{name}.lua"
        script.write_text(f'wrk.method = "POST"\nwrk.body = [[{CHAT_CALL}]]\n')
    return LoadTarget(name, case, running, script)
