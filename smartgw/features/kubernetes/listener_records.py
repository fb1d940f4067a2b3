"""Writes a controller's supplied certificates and the pool ports of its named listeners.

Unlike apps, these records are never shared with other controllers.
"""

import json
import logging
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from hashlib import sha256
from http import HTTPStatus
from typing import Final

from smartgw.features.kubernetes.admin_client import AdminClient
from smartgw.features.kubernetes.compiler import Json
from smartgw.features.kubernetes.model import Certificate, Port, Source, Verdict
from smartgw.features.listeners.records import MAX_HOSTNAMES

_log = logging.getLogger(__name__)

_HOLDER_LABEL: Final = "k8s/holder"
_CERTIFICATES: Final = "/api/v3/supplied-certificates"
_LISTENERS: Final = "/api/v3/listeners"
_SUCCESS: Final = (HTTPStatus.OK, HTTPStatus.CREATED)


class ListenerRecords:
    """The certificates and pool ports of one controller. All methods may raise `Unavailable`."""

    def __init__(self, api: AdminClient, *, holder: str) -> None:
        self._api = api
        self._holder = holder
        self._labels = {_HOLDER_LABEL: holder}
        self._fingerprints: dict[str, str] = {}
        """The stored certificates of this controller, by ID."""
        self._refusals: dict[str, tuple[Json, str]] = {}
        """The body and the error of each refused certificate, which waits for the next refresh."""
        self._cluster = ""
        self._pool: list[int] = []
        """The ports in the order in which to assign them. Released ports move to the end."""
        self._bindings: dict[int, Json] = {}
        """All assigned ports of the cluster, whoever assigned them."""
        self._assigned: Collection[int] | None = None
        """The ports in the previous result, or None before the first one."""

    async def refresh(self) -> None:
        """Read the stored records."""
        certificates = await self._api.list_all(_CERTIFICATES, "supplied_certificates")
        self._fingerprints = {
            record["id"]: record["fingerprint"] for record in filter(self._is_ours, certificates)
        }
        self._refusals.clear()
        pool = await self._api.get("/api/v3/listener-pool")
        self._cluster = pool["cluster"]
        if sorted(self._pool) != sorted(pool["ports"]):
            self._pool = pool["ports"]
        bindings = await self._api.list_all(_LISTENERS, "listeners", {"cluster": self._cluster})
        self._bindings = {binding["port"]: binding for binding in bindings}

    async def write_certificates(self, certificates: Iterable[Certificate]) -> list[Verdict]:
        """Store the certificates, delete all others, and return a verdict for each refusal."""
        failures = []
        wanted = self._wanted_certificates(certificates)
        for certificate_id, (body, sources) in wanted.items():
            if error := await self._put_certificate(certificate_id, body):
                message = f"the gateway refused the certificate for {body['hostnames'][0]}: {error}"
                failures += [
                    Verdict(source, None, "ResolvedRefs", False, "InvalidCertificateRef", message)
                    for source in sources
                ]
        for certificate_id in self._fingerprints.keys() - wanted.keys():
            await self._delete(f"{_CERTIFICATES}/{certificate_id}")
            del self._fingerprints[certificate_id]
        return failures

    async def assign_ports(self, ports: Sequence[Port]) -> tuple[dict[str, int], bool]:
        """Give each named listener a pool port, and release the other ports.

        A port is released only in the call after the one that stopped returning it. The caller
        removes the port's Service in between, which would otherwise lead to the port's next user.

        Returns:
            The port of each listener that has one, and whether ports await their release.
        """
        own = {port: record for port, record in self._bindings.items() if self._is_ours(record)}
        current = {record["listener"]: port for port, record in own.items() if port in self._pool}
        unused = own.keys() - {current.get(port.listener) for port in ports}
        deferred = unused if self._assigned is None else unused.intersection(self._assigned)
        for number in unused - deferred:
            await self._delete(f"{_LISTENERS}/{self._cluster}/{number}")
            del self._bindings[number]
            if number in self._pool:
                self._pool.remove(number)
                self._pool.append(number)
        assigned = {}
        for port in sorted(ports, key=lambda port: port.gateway.seniority):
            existing = current.get(port.listener)
            for number in self._pool if existing is None else (existing,):
                if await self._bind(number, port, is_new=existing is None):
                    assigned[port.listener] = number
                    break
        self._assigned = set(assigned.values())
        return assigned, bool(deferred)

    async def release(self) -> None:
        """Delete all of this controller's records, also those of other gateway clusters."""
        await self.write_certificates(())
        for binding in filter(self._is_ours, await self._api.list_all(_LISTENERS, "listeners")):
            await self._delete(f"{_LISTENERS}/{binding['cluster']}/{binding['port']}")

    def _is_ours(self, record: Json) -> bool:
        return bool(record["labels"].get(_HOLDER_LABEL) == self._holder)

    def _wanted_certificates(
        self, certificates: Iterable[Certificate]
    ) -> dict[str, tuple[Json, list[Source]]]:
        """Return the records by ID, each with its users. A renewal keeps its record's ID."""
        users: dict[tuple[str | None, tuple[str, ...], str, str], list[Source]] = {}
        for certificate in certificates:
            hostnames = sorted(set(certificate.hostnames))
            for start in range(0, len(hostnames), MAX_HOSTNAMES):
                names = tuple(hostnames[start : start + MAX_HOSTNAMES])
                identity = (certificate.listener, names, certificate.chain, certificate.key)
                users.setdefault(identity, []).append(certificate.source)
        wanted = {}
        # The same names may have several certificates, such as one for RSA and one for ECDSA.
        positions = Counter[tuple[str | None, tuple[str, ...]]]()
        for (listener, names, chain, key), sources in users.items():
            positions[listener, names] += 1
            text = json.dumps([self._holder, listener, names, positions[listener, names]])
            body = {
                "listener": listener,
                "hostnames": list(names),
                "chain": chain,
                "key": key,
                "labels": self._labels,
            }
            wanted[f"k8s-{sha256(text.encode()).hexdigest()[:32]}"] = (body, sources)
        return wanted

    async def _put_certificate(self, certificate_id: str, body: Json) -> str:
        """Store a certificate unless it is stored already. Return the error, or ""."""
        fingerprint = sha256(body["chain"].encode()).hexdigest()
        if self._fingerprints.get(certificate_id) == fingerprint:
            return ""
        refused, error = self._refusals.get(certificate_id, (None, ""))
        if refused == body:
            return error
        response = await self._api.request("PUT", f"{_CERTIFICATES}/{certificate_id}", body)
        if response.status not in _SUCCESS:
            self._refusals[certificate_id] = (body, response.error)
            return response.error
        self._fingerprints[certificate_id] = fingerprint
        return ""

    async def _bind(self, number: int, port: Port, *, is_new: bool) -> bool:
        """Try to make a pool port serve a listener, and return whether it does."""
        stored = self._bindings.get(number)
        if stored is not None and is_new:
            return False
        if stored is not None and stored["tls"] == port.tls:
            return True
        path = f"{_LISTENERS}/{self._cluster}/{number}"
        body = {"listener": port.listener, "tls": port.tls, "labels": self._labels}
        condition = (
            {"If-None-Match": "*"} if stored is None else {"If-Match": f'"{stored["etag"]}"'}
        )
        response = await self._api.request("PUT", path, body, condition)
        if response.status in _SUCCESS:
            self._bindings[number] = response.body
            return True
        if response.status != HTTPStatus.PRECONDITION_FAILED:
            _log.warning("cannot assign port %d to %s: %s", number, port.gateway, response.error)
        return False

    async def _delete(self, path: str) -> None:
        response = await self._api.request("DELETE", path)
        if response.status not in (HTTPStatus.NO_CONTENT, HTTPStatus.NOT_FOUND):
            _log.warning("cannot delete %s: %s", path, response.error)
