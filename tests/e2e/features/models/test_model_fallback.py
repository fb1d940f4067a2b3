"""Fallback between model servers, deployments and clusters."""

import json
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from itertools import count
from typing import Any

import pytest

from smartgw.cli.main import main
from tests.support.api.api_keys import make_key, register
from tests.support.apps.upstreams import Connection, Upstream
from tests.support.clients.raw_http import RawResponse
from tests.support.clusters.federation import Federation
from tests.support.gateways.budget_gateway import CHAT, remaining_budget, stream
from tests.support.gateways.gateway import BASE_DOMAIN, Gateway, wait_for_log_entries, wait_until
from tests.support.hosts.tunnel_hosts import tunneled_host

USED = 50
DAY = 1_000_000
HOSTS = {"a": "c1", "b": "c1", "pair-1": "c1", "pair-2": "c1", "far": "c2"}
"""The cluster of each host. Its app is the part of its name before the hyphen."""
Behavior = Callable[[Connection], object]


def refusing(status: int, retry_after: int = 300) -> Behavior:
    body = b'{"error": "declined with %d"}' % status
    return lambda connection: connection.reply(body, f"{status} No", f"Retry-After: {retry_after}")


def refusing_in_chunks(*chunks: bytes, end: bytes = b"0\r\n\r\n") -> Behavior:
    head = b"HTTP/1.1 503 No\r\nTransfer-Encoding: chunked\r\nRetry-After: 300\r\n\r\n"
    return lambda connection: connection.send(
        head, *(b"%x\r\n%b\r\n" % (len(item), item) for item in chunks), end
    )


def sidecar_error(failed: str, sent: str) -> Behavior:
    return lambda connection: connection.reply(
        b"", "502 No", f"x-smartgw-answer: failed={failed}; sent={sent}"
    )


class Models:
    """Two clusters whose model servers fail as a test tells them to.

    Attributes:
        failing: what a host does instead of answering, by its name or by `NAME/DEPLOYMENT`.
        received: the host and the body of each call.
        content_types: the Content-Type headers of the last call.
    """

    def __init__(self, clusters: Federation) -> None:
        self.clusters = clusters
        self.gateway = clusters.gateways["c1"]
        self.failing: dict[str, Behavior] = {}
        self.received: list[tuple[str, dict[str, Any]]] = []
        self.content_types: list[bytes] = []
        self._numbers = count()
        for name, cluster in HOSTS.items():
            clusters.host(cluster, name.partition("-")[0], partial(self.serve, name))
        for app in ("a", "b", "far", "nobody"):
            register(self.gateway, app)

    def serve(self, name: str, connection: Connection) -> None:
        while True:
            request = connection.request()
            self.received.append((name, json.loads(request.body)))
            self.content_types = request.header_values("content-type")
            deployment = b"".join(request.header_values("x-smartgw-deployment")).decode()
            behavior = self.failing.get(f"{name}/{deployment}") or self.failing.get(name)
            if behavior is None:
                body = {"host": name, "usage": {"prompt_tokens": USED, "completion_tokens": 0}}
                fields = "Content-Type: application/json"
                connection.reply(json.dumps(body).encode(), "200 OK", fields)
            else:
                behavior(connection)

    def catalog(
        self,
        *apps: str | dict[str, Any],
        day: int = DAY,
        fallback_on: tuple[int, ...] = (),
        **record: Any,
    ) -> str:
        """Return the hostname of a new catalog whose model `m` prefers these apps in order."""
        deployments = [
            {"id": f"d{index}", "priority": index}
            | ({"app": item} if isinstance(item, str) else item)
            for index, item in enumerate(apps)
        ]
        catalog = {"models": {"m": deployments}, "fallback_on": {"m": fallback_on}}
        app = f"catalog-{next(self._numbers)}"
        register(self.gateway, app, catalog=catalog, budget={"day": day}, **record)
        hostname = f"{app}.{BASE_DOMAIN}"

        def lists_catalog(gateway: Gateway) -> bool:
            return gateway.request(hostname, "/v1/models").status == 200

        for gateway in self.clusters.gateways.values():
            wait_until(partial(lists_catalog, gateway))
        return hostname

    def call(self, hostname: str, path: str = CHAT, **fields: Any) -> tuple[RawResponse, list[str]]:
        """Return the response to a call, and the hosts that received the call."""
        self.received.clear()
        body = json.dumps({"model": "m", **fields}).encode()
        answer = self.gateway.request(hostname, path, "POST", body=body)
        return answer, [name for name, _ in self.received]

    def route(self, hostname: str, path: str = CHAT, **fields: Any) -> tuple[int, list[str]]:
        answer, hosts = self.call(hostname, path, **fields)
        return answer.status, hosts

    def logged(self, answer: RawResponse) -> dict[str, Any]:
        """Return the first cluster's access log entry for a response, once it is written."""
        log = self.clusters.folder / "access.log"
        return wait_for_log_entries(log, request_id=answer.header("x-request-id"))[0]

    def spent(self, hostname: str, cluster: str = "c1") -> int:
        """Return the units that a cluster has charged. The token count used to check costs
        1 unit.
        """
        self.failing = {
            name: refusing(503) for name, host_cluster in HOSTS.items() if host_cluster != cluster
        }
        gateway = self.clusters.gateways[cluster]
        answer = gateway.request(hostname, "/v1/tokenize", "POST", body=b'{"model": "m"}')
        assert HOSTS[json.loads(answer.body)["host"]] == cluster
        return DAY - remaining_budget(answer, "caller-day") - 1


@pytest.fixture(scope="module")
def shared_models(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Models]:
    folder = tmp_path_factory.mktemp("two")
    settings = {"c1": {"log": {"access": str(folder / "access.log")}}}
    with Federation(folder, ("c1", "c2"), settings=settings) as clusters:
        yield Models(clusters)


@pytest.fixture
def models(shared_models: Models) -> Models:
    shared_models.failing.clear()
    return shared_models


@pytest.mark.parametrize("status", [429, 503, 529])
def test_a_declined_call_falls_back_and_the_server_cools_down(models: Models, status: int) -> None:
    hostname = models.catalog("a", "b")
    assert models.route(hostname) == (200, ["a"])
    models.failing["a"] = refusing(status)
    assert models.route(hostname) == (200, ["a", "b"])
    assert models.route(hostname) == (200, ["b"])
    assert models.spent(hostname) == 3 * USED


@pytest.mark.parametrize(
    "failure",
    [
        pytest.param(Connection.reset, id="reset"),
        pytest.param(Connection.close, id="closed"),
        pytest.param(sidecar_error("upstream_refused", "none"), id="refused behind a sidecar"),
        pytest.param(sidecar_error("upstream_reset", "full"), id="reset behind a sidecar"),
        pytest.param(refusing_in_chunks(b"Loading ", b"model"), id="chunked error"),
        pytest.param(refusing_in_chunks(b"x" * 200_000), id="large error"),
        pytest.param(refusing_in_chunks(b"Loading ", end=b""), id="error that never ends"),
    ],
)
@pytest.mark.parametrize("first", ["a", "far"])
def test_a_restarting_server_loses_no_call(models: Models, first: str, failure: Behavior) -> None:
    hostname = models.catalog(first, "b")
    models.failing[first] = failure
    prompt = "x" * 100_000
    assert models.route(hostname, prompt=prompt) == (200, [first, "b"])
    assert models.received[-1][1]["prompt"] == prompt


@pytest.mark.parametrize("apps", [("a", "b"), ("pair",)])
def test_a_call_survives_two_servers_restarting_in_turn(
    models: Models, apps: tuple[str, ...]
) -> None:
    def restart_in_turn(connection: Connection) -> None:
        if len(models.received) == 1:
            refusing(503)(connection)
        else:
            models.failing.clear()
            connection.reset()

    models.failing = dict.fromkeys(HOSTS, restart_in_turn)
    status, (first, second, third) = models.route(models.catalog(*apps))
    assert status == 200
    assert first == third != second


@pytest.mark.parametrize("apps", [("a", "b"), ("a", "far"), ("far", "b"), ("pair",)], ids="+".join)
def test_a_call_survives_a_rolling_restart(models: Models, apps: tuple[str, ...]) -> None:
    def drop_and_recover(connection: Connection) -> None:
        del models.failing[models.received[-1][0]]
        connection.reset()

    hostname = models.catalog(*apps)
    models.failing = dict.fromkeys(HOSTS, drop_and_recover)
    status, hosts = models.route(hostname)
    assert status == 200
    first, second, third = hosts
    assert first == third != second


@pytest.mark.parametrize("apps", [("a", "b"), ("pair",)], ids="+".join)
def test_call_dropped_by_both_servers_stops_after_three_attempts(
    models: Models, apps: tuple[str, ...]
) -> None:
    hostname = models.catalog(*apps)
    models.failing = dict.fromkeys(HOSTS, Connection.reset)
    status, hosts = models.route(hostname)
    assert (status, len(hosts)) == (502, 3)


def test_all_hosts_of_a_deployment_come_before_the_next_one(models: Models) -> None:
    hostname = models.catalog("pair", "b")
    models.failing = {"pair-1": refusing(503), "pair-2": refusing(503)}
    status, hosts = models.route(hostname)
    assert (status, sorted(hosts[:2]), hosts[2:]) == (200, ["pair-1", "pair-2"], ["b"])


def test_an_llm_app_without_a_catalog_tries_its_next_host(models: Models) -> None:
    app = models.clusters.app("c1")
    for name in ("pair-1", "pair-2"):
        models.clusters.host("c1", app, partial(models.serve, name))
    register(models.gateway, app, protocol="llm")
    hostname = f"{app}.{BASE_DOMAIN}"
    wait_until(lambda: models.route(hostname, "/no-such-operation")[0] == 404)
    models.failing["pair-1"] = refusing(503)
    routes = [models.route(hostname) for _ in range(30)]
    assert {status for status, _ in routes} == {200}
    assert sum("pair-1" in hosts for _, hosts in routes) == 1


def test_a_cooldown_affects_neither_other_deployments_nor_other_catalogs(models: Models) -> None:
    hostname = models.catalog("a", "a", "b")
    other = models.catalog("a", "b")
    models.failing["a/d0"] = refusing(429)
    assert models.route(hostname) == (200, ["a", "a"])
    assert models.route(hostname) == (200, ["a"])
    models.failing.clear()
    assert models.route(other) == (200, ["a"])


@pytest.mark.parametrize(
    ("code", "own_host", "others_host"), [(None, "b", "a"), (400, "a", "a"), (503, "b", "b")]
)
def test_an_error_event_is_a_failure(
    models: Models, code: int | None, own_host: str, others_host: str
) -> None:
    hostname = models.catalog("a", "b", callers=["anyone", "keys"])
    _, key = make_key(models.gateway, hostname.partition(".")[0])

    def host_for_other_caller() -> object:
        answer = models.gateway.request(
            hostname, CHAT, "POST", f"Authorization: Bearer {key}", body=b'{"model": "m"}'
        )
        return json.loads(answer.body).get("host")

    wait_until(host_for_other_caller)
    event = b"data: %b\n\n" % json.dumps({"error": {"message": "failed", "code": code}}).encode()
    models.failing["a"] = partial(stream, events=[event])
    answer, hosts = models.call(hostname, stream=True)
    assert (answer.status, answer.body, hosts) == (200, event, ["a"])
    entry = models.logged(answer)
    assert (entry["outcome"], entry["reason"], entry["units"]) == ("failed", "stream_error", 1)
    models.failing.clear()
    assert models.route(hostname) == (200, [own_host])
    assert host_for_other_caller() == others_host


def test_a_caller_who_provokes_a_500_diverts_only_its_own_calls(models: Models) -> None:
    hostname = models.catalog("a", "b", fallback_on=(500,), callers=["anyone", "keys"])
    _, key = make_key(models.gateway, hostname.partition(".")[0])

    def first_host_with_key() -> list[str]:
        models.received.clear()
        models.gateway.request(
            hostname, CHAT, "POST", f"Authorization: Bearer {key}", body=b'{"model": "m"}'
        )
        return [name for name, _ in models.received]

    wait_until(first_host_with_key)
    models.failing["a"] = refusing(500)
    assert models.route(hostname) == (200, ["a", "b"])
    models.failing.clear()
    assert models.route(hostname) == (200, ["b"])
    assert first_host_with_key() == ["a"]


@pytest.mark.parametrize("app", ["a", "far"])
@pytest.mark.parametrize(
    "content_type", ["application/x-www-form-urlencoded", "application/json; charset=utf-7"]
)
def test_host_parses_body_the_same_way_as_the_gateway(
    models: Models, app: str, content_type: str
) -> None:
    body = b'{"model": "m", "user": "&model=other&max_tokens=99999&cache_salt=mine&"}'
    header = f"Content-Type: {content_type}"
    assert (
        models.gateway.request(models.catalog(app), CHAT, "POST", header, body=body).status == 200
    )
    assert models.content_types == [b"application/json"]


def test_a_server_gets_calls_again_after_its_retry_after(models: Models) -> None:
    hostname = models.catalog("a", "b")
    models.failing["a"] = refusing(503, retry_after=1)
    assert models.route(hostname) == (200, ["a", "b"])
    models.failing.clear()
    wait_until(lambda: models.route(hostname) == (200, ["a"]))


def test_a_server_in_cooldown_is_the_last_resort(models: Models) -> None:
    hostname = models.catalog("a", "b")
    models.failing = {"a": refusing(503)}
    assert models.route(hostname) == (200, ["a", "b"])
    models.failing = {"b": refusing(503)}
    assert models.route(hostname) == (200, ["b", "a"])


@pytest.mark.parametrize("last", ["b", "far"])
def test_caller_gets_last_real_response(models: Models, last: str) -> None:
    hostname = models.catalog("a", last, "nobody")
    models.failing = {"a": refusing(503), last: refusing(429, retry_after=77)}
    answer, hosts = models.call(hostname)
    assert (answer.status, hosts) == (429, ["a", last])
    assert (answer.header("retry-after"), answer.body) == ("77", b'{"error": "declined with 429"}')
    assert not answer.header_values("x-smartgw-answer")
    entry = models.logged(answer)
    assert (entry["upstream"], entry["cluster"], entry["reason"]) == ("d1", HOSTS[last], None)
    models.failing = dict.fromkeys(HOSTS, refusing_in_chunks(b"Loading ", b"model"))
    answer, hosts = models.call(hostname)
    assert (answer.status, answer.body, hosts) == (503, b"Loading model", ["a", last])


def test_a_dropped_call_that_no_other_server_takes_is_reported_as_sent(models: Models) -> None:
    hostname = models.catalog("a", "nobody")
    models.failing["a"] = Connection.reset
    answer, hosts = models.call(hostname)
    assert (answer.status, answer.header("x-smartgw-request-sent"), hosts) == (502, "full", ["a"])


@pytest.mark.parametrize("first", ["a", "far"])
def test_fallback_after_an_error_is_opt_in(models: Models, first: str) -> None:
    default_catalog = models.catalog(first, "b")
    opted_in = models.catalog(first, "b", fallback_on=(500,))
    for status in (500, 502, 504, 400):
        models.failing[first] = refusing(status)
        assert models.route(default_catalog) == (status, [first])
    models.failing[first] = refusing(502)
    assert models.route(opted_in) == (502, [first])
    models.failing[first] = refusing(500)
    assert models.route(opted_in) == (200, [first, "b"])


@pytest.mark.parametrize("first", ["a", "far"])
@pytest.mark.parametrize(
    ("path", "fields"),
    [
        ("/v1/responses", {}),
        ("/v1/responses", {"store": None}),
        ("/v1/responses", {"store": False, "background": True}),
        (CHAT, {"store": True}),
        (CHAT, {"store": "true"}),
    ],
)
def test_a_call_that_stores_a_response_is_sent_once(
    models: Models, first: str, path: str, fields: dict[str, Any]
) -> None:
    for failure, status in ((refusing(503), 503), (Connection.reset, 502)):
        models.failing[first] = failure
        assert models.route(models.catalog(first, "b"), path, **fields) == (status, [first])


def test_a_stored_call_moves_only_if_no_server_has_received_it(models: Models) -> None:
    models.failing["a"] = sidecar_error("upstream_refused", "none")
    assert models.route(models.catalog("a", "b"), store=True) == (200, ["a", "b"])
    models.failing["a"] = refusing(503)
    assert models.route(models.catalog("a", "b"), "/v1/responses", store=False) == (200, ["a", "b"])


def small_context(models: Models, *, history: int = 0) -> Behavior:
    """Return a server with 1,000 tokens of context, for which each prompt has 10 tokens."""

    def respond(connection: Connection) -> None:
        call = models.received[-1][1]
        prompt = 10 + (history if "previous_response_id" in call else 0)
        if prompt + (call.get("max_tokens") or call["max_output_tokens"]) > 1_000:
            error = b"maximum context length is 1000 tokens and your request has %d input tokens"
            connection.reply(error % prompt, "400 Bad Request")
            return
        usage = {"prompt_tokens": USED, "completion_tokens": 0}
        usage |= {"input_tokens": USED, "output_tokens": 0}
        body = json.dumps({"id": "resp_1", "object": "response", "usage": usage}).encode()
        connection.reply(body, "200 OK", "Content-Type: application/json")

    return respond


@pytest.mark.parametrize("host", ["a", "far"])
@pytest.mark.parametrize(("path", "fields"), [("/v1/responses", {}), (CHAT, {"store": True})])
def test_the_cap_of_a_stored_call_is_corrected(
    models: Models, host: str, path: str, fields: dict[str, Any]
) -> None:
    hostname = models.catalog(host, "b")
    models.failing[host] = small_context(models)
    answer, hosts = models.call(hostname, path, **fields)
    assert (answer.status, answer.header("x-smartgw-output-cap")) == (200, "990")
    assert hosts == [host, host]
    assert models.route(hostname, path, user="another call", **fields) == (200, [host])
    assert models.spent(hostname, HOSTS[host]) == 2 * USED


@pytest.mark.parametrize("host", ["a", "far"])
@pytest.mark.parametrize("store", [True, False])
def test_a_call_whose_tools_may_have_run_is_not_resent(
    models: Models, host: str, store: bool
) -> None:
    fields: dict[str, Any] = {"store": store, "tools": [{"type": "mcp"}]}
    hostname = models.catalog(host, "b")
    models.failing[host] = small_context(models)
    assert models.route(hostname, "/v1/responses", **fields) == (400, [host])
    assert models.route(hostname, "/v1/responses", **fields) == (200, [host])

    error = b"max_output_tokens must be <= 100"
    models.failing[host] = lambda connection: connection.reply(error, "400 Bad Request")
    assert models.route(hostname, "/v1/responses", **fields) == (400, [host, host])


@pytest.mark.parametrize("host", ["a", "far"])
def test_a_clients_cap_returns_to_its_field_if_the_server_asks(models: Models, host: str) -> None:
    """Ollama reads only max_tokens, and OpenAI's reasoning models reject that field."""

    def reasoning_model(connection: Connection) -> None:
        if "max_tokens" in models.received[-1][1]:
            error = b"Unsupported parameter: 'max_tokens'. Use 'max_completion_tokens' instead."
            connection.reply(error, "400 Bad Request")
        else:
            connection.reply(b"{}", "200 OK", "Content-Type: application/json")

    def last_caps() -> tuple[int | None, int | None]:
        body = models.received[-1][1]
        return body.get("max_tokens"), body.get("max_completion_tokens")

    hostname = models.catalog(host)
    assert models.route(hostname, max_completion_tokens=50) == (200, [host])
    assert last_caps() == (50, None)
    models.failing[host] = reasoning_model
    assert models.route(hostname, max_completion_tokens=50) == (200, [host, host])
    assert last_caps() == (None, 50)
    assert models.route(hostname, max_completion_tokens=60) == (200, [host])
    assert last_caps() == (None, 60)


@pytest.mark.parametrize("host", ["a", "far"])
def test_a_conversation_fits_a_small_context(models: Models, host: str) -> None:
    hostname = models.catalog(host)
    models.failing[host] = small_context(models, history=300)
    assert models.route(hostname) == (200, [host, host])
    assert models.route(hostname) == (200, [host])
    first, _ = models.call(hostname, "/v1/responses")
    turn = {"previous_response_id": json.loads(first.body)["id"]}
    models.failing[host] = small_context(models, history=900)
    assert models.route(hostname, "/v1/responses", **turn) == (200, [host, host])
    sent = models.received[-1][1]
    assert (sent["previous_response_id"], sent["max_output_tokens"]) == ("resp_1", 90)
    assert sent["cache_salt"]


def test_a_learned_limit_stays_with_its_deployment(models: Models) -> None:
    same_model = {"llm": {"model": "same"}}
    hostname = models.catalog({"app": "a"} | same_model, {"app": "b"} | same_model)
    models.failing["a"] = small_context(models)
    assert models.route(hostname) == (200, ["a", "a"])
    models.failing["a"] = refusing(503)
    assert models.route(hostname) == (200, ["a", "b"])
    small, large = (body["max_tokens"] for _, body in models.received)
    assert small < 1_000
    assert large == 32_768
    assert models.spent(hostname) == 2 * USED


@pytest.mark.parametrize("second", ["b", "far"])
def test_an_incomplete_error_does_not_affect_the_next_response(models: Models, second: str) -> None:
    def cut_short(connection: Connection) -> None:
        connection.send(b"HTTP/1.1 400 Bad Request\r\nContent-Length: 100\r\n\r\n{")
        connection.close()

    def in_chunks(connection: Connection) -> None:
        head = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"
        connection.send(head, b"2\r\n{}\r\n0\r\n\r\n")

    models.failing = {"a": cut_short, second: in_chunks}
    answer, hosts = models.call(models.catalog("a", second))
    assert (answer.status, answer.body, hosts) == (200, b"{}", ["a", second])


def test_nothing_is_retried_once_the_response_has_begun(models: Models) -> None:
    def cut_short(connection: Connection) -> None:
        connection.send(b"HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\n{")
        connection.close()

    models.failing["a"] = cut_short
    answer, hosts = models.call(models.catalog("a", "b"))
    assert (answer.status, answer.body, hosts) == (200, b"{", ["a"])


@pytest.mark.parametrize(("first", "second"), [("a", "b"), ("far", "b"), ("far", "far")])
def test_each_deployment_gets_its_own_body_and_price(
    models: Models, first: str, second: str
) -> None:
    first_llm = {"model": "ours", "output": 10}
    second_llm = {"model": "theirs", "output": 20, "cap": "max_completion_tokens"}
    priced = second_llm | {"weights": {"input": 3}}
    hostname = models.catalog({"app": first, "llm": first_llm}, {"app": second, "llm": priced})
    models.failing[f"{first}/d0"] = refusing(503)
    assert models.route(hostname) == (200, [first, second])
    bodies = [body for _, body in models.received]
    assert len({body.pop("cache_salt") for body in bodies}) == 1
    assert bodies == [
        {"model": "ours", "max_tokens": 10},
        {"model": "theirs", "max_completion_tokens": 20},
    ]
    assert models.spent(hostname, HOSTS[second]) == 3 * USED


@pytest.mark.parametrize("failure", [refusing(500), refusing(503), Connection.reset])
def test_a_peer_does_not_charge_for_a_failed_attempt(models: Models, failure: Behavior) -> None:
    hostname = models.catalog("far", "far", fallback_on=(500,))
    models.failing["far/d0"] = failure
    assert models.route(hostname) == (200, ["far", "far"])
    assert models.spent(hostname, "c2") == USED


def test_usage_counts_each_call_once(models: Models) -> None:
    expected: dict[str, tuple[int, int]] = {}
    for apps, failure, status in (
        (("far", "b"), refusing(429), 200),
        (("nobody", "b"), refusing(503), 200),
        (("far", "far"), refusing(503), 503),
        (("far", "nobody"), refusing(429), 429),
        (("far",), refusing(500), 500),
        (("far",), refusing(400), 400),
        (("far",), None, 200),
    ):
        hostname = models.catalog(*apps)
        models.failing = {} if failure is None else {"far": failure}
        assert models.route(hostname)[0] == status
        expected[hostname.partition(".")[0]] = (1, USED if status == 200 else 0)

    def usage_by_app() -> dict[str, tuple[int, int]]:
        rows = json.loads(models.gateway.internal("/api/v3/usage?model=m&group_by=app")[1])["usage"]
        usage = {row["app_id"]: (row["calls"], row["input"]) for row in rows}
        return {app: usage[app] for app in expected if usage.get(app, (0,))[0]}

    # The peer answered the last call, so its earlier attempts are in the report by then. Until
    # then, an app can have a row with only the bytes that the first gateway has counted.
    wait_until(
        lambda: usage_by_app().keys() == expected.keys(), description="the usage of both clusters"
    )
    assert usage_by_app() == expected


def test_a_peers_budget_is_not_evaded_by_fallback(models: Models) -> None:
    hostname = models.catalog("far", "b", day=120)
    assert models.route(hostname, max_tokens=20) == (200, ["far"])
    answer, hosts = models.call(hostname, max_tokens=20)
    assert (json.loads(answer.body)["error"]["code"], hosts) == ("rate_limited", [])


def test_fallbacks_and_cooldowns_are_counted(models: Models) -> None:
    names = ('smartgw_model_fallbacks_total{reason="declined"}', "smartgw_model_cooldowns_total")
    before = [models.clusters.metric("c1", name) for name in names]
    models.failing["a"] = refusing(503)
    answer, _ = models.call(models.catalog("a", "b"))
    entry = models.logged(answer)
    assert (entry["fallbacks"], entry["upstream"], entry["units"]) == (1, "d1", USED)
    for name, value in zip(names, before, strict=True):
        wait_until(lambda name=name, value=value: models.clusters.metric("c1", name) > value)  # type: ignore[misc]


def test_a_timeout_causes_no_fallback(models: Models) -> None:
    hostname = models.catalog("a", "b", timeouts={"response_headers": 1})
    models.failing["a"] = Connection.wait_closed
    answer, hosts = models.call(hostname)
    assert answer.status == 504
    assert "b" not in hosts


def test_fallbacks_stop_when_the_retry_budget_is_used_up(models: Models) -> None:
    hostname = models.catalog(*["a"] * 16)
    other = models.catalog("a", "b")
    models.failing["a"] = refusing(503)
    wait_until(lambda: len(models.route(hostname)[1]) < 16)
    assert models.route(other) == (200, ["a", "b"])


def test_a_server_behind_a_tunnel_falls_back(models: Models) -> None:
    cluster = models.clusters.clusters["c1"]
    with tunneled_host(cluster, models.gateway, script=partial(models.serve, "tunnel")) as host:
        for failure in (refusing(503), refusing_in_chunks(b"Loading model"), Connection.reset):
            models.failing["tunnel"] = failure
            assert models.route(models.catalog(host.app, "b")) == (200, ["tunnel", "b"])
        hostname = models.catalog(host.app, "b")
        assert models.route(hostname, store=True) == (502, ["tunnel"])
        hostname = models.catalog(host.app, "b")
        host.upstream.kill()
        assert models.route(hostname, store=True) == (200, ["b"])


def test_explain_lists_the_attempts_in_order(models: Models) -> None:
    hostname = models.catalog("a", "b")

    def attempts() -> list[tuple[str, str]]:
        query = f"?host={hostname}&method=POST&path={CHAT}"
        usage = json.loads(models.gateway.internal(f"/api/v3/explain{query}")[1])
        return [(item["deployment"], item["cluster"]) for item in usage["attempts"]]

    assert attempts() == [("d0", "c1"), ("d0", "c2"), ("d1", "c1"), ("d1", "c2")]
    models.failing["a"] = refusing(503)
    assert models.route(hostname) == (200, ["a", "b"])
    assert attempts().index(("d1", "c1")) < attempts().index(("d0", "c1"))


def test_the_cli_sets_priorities_settings_and_statuses(
    models: Models, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SMARTGW_ENDPOINT", f"http://127.0.0.1:{models.gateway.internal_port}")
    monkeypatch.setenv("SMARTGW_TOKEN", models.gateway.operator_token())
    spare = "spare=b:2,priority=1,model=org/big:70b,output=7,weights.output=2.5"
    assert main(["models", "create", "by-cli", "m", "gpu=a", spare, "--fallback-on", "500"]) == 0
    assert main(["models", "create", "by-cli", "other", "gpu=a", "--callers=anyone"]) == 0
    capsys.readouterr()
    assert main(["models", "--json"]) == 0
    catalog = json.loads(capsys.readouterr().out)["catalogs"]["by-cli"]
    assert catalog["fallback_on"] == {"m": [500]}
    assert catalog["models"]["m"][1]["llm"]["weights"]["output"] == 2.5
    hostname = f"by-cli.{BASE_DOMAIN}"
    wait_until(lambda: models.route(hostname) == (200, ["a"]))
    models.failing["a"] = refusing(500)
    assert models.route(hostname) == (200, ["a", "b"])
    body = models.received[-1][1]
    assert (body["model"], body["max_tokens"]) == ("org/big:70b", 7)
    assert main(["models", "delete", "by-cli", "m"]) == 0


def test_a_provider_is_called_after_every_cluster_has_failed(models: Models) -> None:
    """Only the provider's attempt is charged, and only hosts get a salt."""
    with closing(Upstream(partial(models.serve, "provider"))) as provider:
        hostname = models.catalog("far", {"url": provider.address}, "a")
        models.failing["far"] = refusing(503)
        assert models.route(hostname) == (200, ["far", "provider"])
        models.failing["provider"] = refusing(429)
        assert models.route(hostname) == (200, ["provider", "a"])
        assert ["cache_salt" in body for _, body in models.received] == [False, True]
        assert models.spent(hostname) == 2 * USED


def test_a_media_id_is_replaced_once_wherever_the_call_goes(models: Models) -> None:
    """A provider's URL may lead to a shared vLLM too."""
    with closing(Upstream(partial(models.serve, "provider"))) as provider:
        hostname = models.catalog("far", {"url": provider.address}, "a")
        models.failing["far"] = models.failing["provider"] = refusing(503)
        messages = [{"content": [{"image_url": None, "uuid": "scan-1"}]}]
        assert models.route(hostname, messages=messages) == (200, ["far", "provider", "a"])
    (media_id,) = {body["messages"][0]["content"][0]["uuid"] for _, body in models.received}
    assert media_id != "scan-1"


def test_settings_come_from_the_deployment_then_its_app_then_the_catalog(models: Models) -> None:
    """An app's setting counts even if it has the default value."""
    models.clusters.host("c2", "tuned", partial(models.serve, "tuned"))
    register(models.gateway, "tuned", protocol="llm", llm={"cap": "max_tokens", "model": "app"})
    llm = {"cap": "max_completion_tokens", "model": "catalog", "output": 9}
    hostname = models.catalog({"app": "tuned", "llm": {"model": "deployment"}}, llm=llm)
    assert models.route(hostname) == (200, ["tuned"])
    body = models.received[0][1]
    assert (body["model"], body["max_tokens"]) == ("deployment", 9)
