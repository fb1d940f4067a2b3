"""Runs a scenario against a controller. See `scenarios` for the format."""

import abc
import base64
import http.client
import ssl
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any
from urllib.parse import urljoin, urlsplit

from tests.support.kubernetes.client import Response, joined, send
from tests.support.kubernetes.scenarios import (
    GROUP,
    Expected,
    Object,
    Reference,
    Request,
    Scenario,
    Step,
    base_gateways,
    expand,
    split_name,
)
from tests.support.processes.servers import WAIT_TIMEOUT, poll_interval

_CONSECUTIVE_SUCCESSES = 3
_SHARE_TOLERANCE = 0.05
_SHARE_ATTEMPTS = 10
"""A correct random split of 500 requests is outside the tolerance in about 1 of 70 attempts."""
_DEFAULT_HOST = "192.0.2.1"
_DEFAULT_STATUSES = {"http1": 200, "h2c": 200, "grpc": 0, "websocket": 101}
_DEFAULT_PORTS = {"http": 80, "https": 443}
_HEALTHY_LISTENER = {"Accepted": True, "ResolvedRefs": True, "Programmed": True}
_HEALTHY_ROUTE = {"Accepted": "True/Accepted", "ResolvedRefs": "True/ResolvedRefs"}


class Target(abc.ABC):
    """A controller, together with its objects, its proxy and the backends.

    Attributes:
        timeout: how many seconds each expectation may take to come true.
    """

    controller_name: str
    timeout: float = WAIT_TIMEOUT

    @abc.abstractmethod
    def apply(self, item: Object) -> None:
        """Create or replace an object."""

    @abc.abstractmethod
    def delete(self, reference: Reference) -> None:
        """Delete an object."""

    @abc.abstractmethod
    def get(self, reference: Reference) -> Object:
        """Return an object with its current status."""

    @abc.abstractmethod
    def endpoint_of(self, service: str) -> Object:
        """Return the EndpointSlice entry for the pod of a Service."""

    @abc.abstractmethod
    def gateway_address(self, gateway: Object, port: int) -> tuple[str, int]:
        """Return the address to dial for a port of a Gateway."""

    @abc.abstractmethod
    def ingress_address(self, *, tls: bool) -> tuple[str, int]:
        """Return the address to dial for Ingresses."""

    def create(self, short_forms: Iterable[Object]) -> list[Reference]:
        """Expand and apply objects, and return their references."""
        references = []
        for short in short_forms:
            item = expand(short, controller=self.controller_name, endpoint_of=self.endpoint_of)
            self.apply(item)
            references.append(Reference.of(item))
        return references

    def wait_ready(self) -> None:
        """Wait until the Gateways that always exist are healthy."""
        step = Step(healthy=[f"Gateway/{gateway['name']}" for gateway in base_gateways()])
        run_scenario(Scenario(name="base", level="core", steps=[step]), self)


def run_scenario(scenario: Scenario, target: Target) -> None:
    """Run a scenario and delete its objects. Raises AssertionError if an expectation fails."""
    run = _Run(scenario, target)
    try:
        for step in scenario.steps:
            run.step(step)
    finally:
        for reference in reversed(run.created):
            target.delete(reference)


class _Run:
    def __init__(self, scenario: Scenario, target: Target) -> None:
        self.scenario = scenario
        self.target = target
        self.created: list[Reference] = []

    def step(self, step: Step) -> None:
        for short in step.apply:
            self.created += [new for new in self.target.create([short]) if new not in self.created]
        for short in step.update:
            self._update(short)
        for reference in map(Reference.parse, step.delete):
            self.target.delete(reference)
            self.created.remove(reference)
        for reference in map(Reference.parse, step.healthy):
            self._eventually(partial(self._check_healthy, reference), reference)
        for expected in step.expect:
            self._eventually(partial(self._check_status, expected), expected)
        for request, response in step.requests:
            self._request(request, response)

    def _eventually(self, check: Callable[[], object], subject: object) -> None:
        started_at = time.monotonic()
        while True:
            try:
                check()
            except (AssertionError, LookupError, OSError, http.client.HTTPException) as error:
                if time.monotonic() >= started_at + self.target.timeout:
                    raise AssertionError(f"{subject}: {error!r}") from error
                time.sleep(poll_interval(started_at))
            else:
                return

    def _update(self, short: Object) -> None:
        target = self.target
        item = expand(short, controller=target.controller_name, endpoint_of=target.endpoint_of)
        reference = Reference.of(item)
        before = target.get(reference)["metadata"].get("generation")
        target.apply(item)
        assert before is None or target.get(reference)["metadata"]["generation"] > before

    def _check_healthy(self, reference: Reference) -> None:
        item = self.target.get(reference)
        if reference.kind != "Gateway":
            self._check_route(item, _HEALTHY_ROUTE)
            for parent in item["spec"]["parentRefs"]:
                namespace = parent.get("namespace", reference.namespace)
                self._check_healthy(Reference("Gateway", namespace, parent["name"]))
            return
        status = item["status"]
        _check_conditions(item, status, {"Accepted": True, "Programmed": True})
        assert any(entry.get("type") for entry in status.get("addresses", ())), "no address"
        for listener in _listener_statuses(item, _names(item["spec"]["listeners"])):
            _check_conditions(item, listener, _HEALTHY_LISTENER)

    def _check_status(self, short: Object) -> None:
        expected = dict(short)
        item = self.target.get(Reference.parse(expected.pop("object")))
        if item["kind"] == "Ingress":
            _check_ingress(item, **expected)
        elif item["kind"].endswith("Route"):
            self._check_route(item, expected, parent=expected.pop("parent", ""))
        else:
            if listeners := expected.pop("listeners", None):
                for listener in _listener_statuses(item, list(listeners)):
                    _check_listener(item, listener, dict(listeners[listener["name"]]))
            _check_conditions(item, item["status"], expected)

    def _check_route(self, route: Object, conditions: Object, parent: str = "") -> None:
        """Check the conditions for all parents, or for `[NAMESPACE/]GATEWAY[#LISTENER]`."""

        def identity(reference: Object) -> tuple[Any, ...]:
            assert (reference.get("group"), reference.get("kind")) == (GROUP, "Gateway"), reference
            namespace = reference.get("namespace", route["metadata"]["namespace"])
            listener = reference.get("sectionName", "")
            return namespace, reference["name"], listener, reference.get("port", 0)

        entries = route["status"]["parents"]
        reported = sorted(identity(entry["parentRef"]) for entry in entries)
        assert reported == sorted(map(identity, route["spec"]["parentRefs"])), entries
        if parent:
            gateway, _, listener = parent.partition("#")
            wanted = (*split_name(gateway), listener)
            entries = [entry for entry in entries if identity(entry["parentRef"])[:3] == wanted]
            assert entries, f"{parent} is not a parent"
        for entry in entries:
            assert entry["controllerName"] == self.target.controller_name, entry
            _check_conditions(route, entry, conditions)

    def _request(self, request: Request, expected: Expected) -> None:
        if request.protocol == "grpc":
            request = replace(request, method="POST")
        locate: Callable[[], tuple[str, int]]
        host = _DEFAULT_HOST
        if request.gateway is None and self.scenario.level == "ingress":
            locate = partial(self.target.ingress_address, tls=request.tls)
        else:
            reference = Reference.parse(f"Gateway/{request.gateway or 'main'}")
            listeners = self.target.get(reference)["spec"]["listeners"]
            port = request.port or listeners[0]["port"]
            tls = any(item["port"] == port and item["protocol"] == "HTTPS" for item in listeners)
            request = replace(request, tls=tls)
            if tls:
                expected = replace(expected, certificate=expected.certificate or "tls")
            if port not in _DEFAULT_PORTS.values():
                host = f"{host}:{port}"

            def locate() -> tuple[str, int]:
                return self.target.gateway_address(self.target.get(reference), port)

        request = replace(request, host=request.host or host)

        def backends_of(count: int) -> Counter[str | None]:
            address = locate()
            responses = (send(address, request) for _ in range(count))
            return Counter(self._check_response(request, expected, item) for item in responses)

        self._eventually(partial(backends_of, _CONSECUTIVE_SUCCESSES), request)
        if expected.shares is not None:
            check = partial(_check_shares, expected, partial(backends_of, expected.count))
            # Until the shares are right, the responses may come from the previous scenario's route.
            self._eventually(check, request)
            check()

    def _check_response(
        self, request: Request, expected: Expected, response: Response
    ) -> str | None:
        """Check a response, and return the backend that sent it."""
        status = _DEFAULT_STATUSES[request.protocol] if expected.status is None else expected.status
        assert response.status == status, f"expected {status}, got {response}"
        _check_headers(response.headers, expected.response_headers)
        if expected.location is not None:
            location = expected.location.replace("{host}", request.host.partition(":")[0])
            actual = response.headers["location"]
            same = _absolute(actual, request) == _absolute(location, request)
            assert same, f"expected {location}, got {actual}"
        if expected.certificate is not None:
            secret = self.target.get(Reference.parse(f"Secret/{expected.certificate}"))
            pem = base64.b64decode(secret["data"]["tls.crt"]).decode()
            assert response.certificate == ssl.PEM_cert_to_DER_cert(pem), "wrong certificate"
        echo = response.echo
        backends = [expected.backend] if expected.backend else list(expected.shares or ())
        if not backends:
            assert echo is None, f"a backend responded: {echo}"
            return None
        assert echo is not None, f"no backend responded: {response}"
        assert split_name(echo["backend"]) in map(split_name, backends), echo
        assert echo["method"] == request.method, echo
        assert echo["path"] == (expected.saw_path or request.path), echo
        assert expected.saw_protocol in (None, echo["protocol"]), echo
        saw = request.headers if expected.saw is None else expected.saw
        _check_headers(joined(echo["headers"]), {"host": expected.saw_host or request.host, **saw})
        return str(echo["backend"])


def _names(listeners: Iterable[Object]) -> list[str]:
    return [listener["name"] for listener in listeners]


def _listener_statuses(gateway: Object, names: list[str]) -> list[Object]:
    """Return the statuses of a Gateway's listeners, which must be exactly these."""
    listeners: list[Object] = gateway["status"]["listeners"]
    assert sorted(_names(listeners)) == sorted(names), listeners
    return listeners


def _check_conditions(item: Object, status: Object, expected: Mapping[str, bool | str]) -> None:
    actual = {}
    for condition in status["conditions"]:
        assert condition.get("observedGeneration") == item["metadata"]["generation"], condition
        actual[condition["type"]] = (
            condition["status"],
            f"{condition['status']}/{condition['reason']}",
        )
    for name, value in expected.items():
        assert str(value) in actual.get(name, ()), f"expected {name}={value}, got {status}"


def _check_listener(gateway: Object, status: Object, expected: Object) -> None:
    if "routes" in expected:
        assert status["attachedRoutes"] == expected.pop("routes"), status
    if "kinds" in expected:
        # As upstream, an empty list must match exactly, and any other is a minimum.
        wanted = {(GROUP, kind) for kind in expected.pop("kinds")}
        supported = status.get("supportedKinds", ())
        actual = {(entry.get("group", GROUP), entry["kind"]) for entry in supported}
        assert wanted <= actual if wanted else not actual, status
    _check_conditions(gateway, status, expected)


def _check_ingress(ingress: Object, error: str) -> None:
    entries = ingress["status"]["loadBalancer"]["ingress"]
    errors = [port["error"] for entry in entries for port in entry.get("ports", ())]
    assert [text.rpartition("/")[2] for text in errors] == ([error] if error else []), entries
    assert error or any("ip" in entry or "hostname" in entry for entry in entries), entries


def _check_headers(actual: Mapping[str, str], expected: Mapping[str, str | bool]) -> None:
    for name, value in expected.items():
        assert actual.get(name.lower(), False) == value, f"expected {name}={value}, got {actual}"


def _absolute(location: str, request: Request) -> str:
    """Return the URL that a client would follow, without a default port."""
    base = f"{'https' if request.tls else 'http'}://{request.host}{request.path}"
    url = urlsplit(urljoin(base, location))
    authority = url.netloc.removesuffix(f":{_DEFAULT_PORTS[url.scheme]}")
    return url._replace(netloc=authority).geturl()


def _check_shares(expected: Expected, sample: Callable[[], Counter[str | None]]) -> None:
    assert expected.shares is not None
    for _ in range(_SHARE_ATTEMPTS):
        counts = sample()
        if all(
            abs(counts["/".join(split_name(name))] / expected.count - share) <= _SHARE_TOLERANCE
            for name, share in expected.shares.items()
        ):
            return
    raise AssertionError(f"expected the shares {expected.shares}, got {counts}")
