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

from smartgw.base.fair_share import can_acquire_share
from smartgw.features.certificates.supplied.records import MAX_HOSTNAMES
from smartgw.kubernetes.admin_client import AdminClient
from smartgw.kubernetes.compiler import Json
from smartgw.kubernetes.model import (
    FORCE_ANNOTATION,
    Certificate,
    ObjectCondition,
    Port,
    TranslationSettings,
)

_log = logging.getLogger(__name__)

_HOLDER_LABEL: Final = "k8s/holder"
_CERTIFICATES: Final = "/api/v3/certificates"
_LISTENERS: Final = "/api/v3/listeners"
_FORCE: Final = f"{FORCE_ANNOTATION}=true"
_SUCCESS: Final = (HTTPStatus.OK, HTTPStatus.CREATED)
_TAKEN: Final = (HTTPStatus.PRECONDITION_FAILED, HTTPStatus.NOT_FOUND)
"""The responses for a port that is in use. Another tenant's port looks like a missing one."""


def _served_names(record: Json) -> set[tuple[str | None, str]]:
    return {(record["listener"], hostname) for hostname in record["hostnames"]}


class ListenerRecords:
    """The certificates and pool ports of one controller. All methods may raise `Unavailable`."""

    def __init__(self, api: AdminClient, *, holder: str) -> None:
        self._api = api
        self._holder = holder
        self._labels = {_HOLDER_LABEL: holder}
        self._certificates: dict[str, Json] = {}
        """The stored certificates of this controller, by ID."""
        self._refusals: dict[str, tuple[tuple[Json, bool], str]] = {}
        """The request and the error of each refused certificate, which waits for a refresh."""
        self._cluster = ""
        self._pool: list[int] = []
        """The ports in the order in which to assign them. Released ports move to the end."""
        self._bindings: dict[int, Json] = {}
        """All assigned ports of the cluster, whoever assigned them."""
        self._assigned: Collection[int] | None = None
        """The ports in the previous result, or None before the first one."""

    async def refresh(self) -> None:
        """Read the stored records."""
        certificates = await self._api.list_all(_CERTIFICATES, "certificates", {"renew": "false"})
        self._certificates = {
            record["name"]: record for record in filter(self._is_ours, certificates)
        }
        self._refusals.clear()
        pool = await self._api.get("/api/v3/listener-pool")
        self._cluster = pool["cluster"]
        if sorted(self._pool) != sorted(pool["ports"]):
            self._pool = pool["ports"]
        bindings = await self._api.list_all(_LISTENERS, "listeners", {"cluster": self._cluster})
        self._bindings = {binding["port"]: binding for binding in bindings}

    def fingerprints(self) -> dict[tuple[str | None, str], str]:
        """Return the stored certificates' fingerprints by listener and hostname."""
        return {
            (record["listener"], hostname): record["fingerprint"]
            for record in self._certificates.values()
            for hostname in record["hostnames"]
        }

    async def write_certificates(
        self, certificates: Iterable[Certificate], policy: TranslationSettings
    ) -> list[ObjectCondition]:
        """Store the certificates, delete all others, and return a verdict for each refusal."""
        failures = []
        refused: set[tuple[str | None, str]] = set()
        wanted = self._wanted_certificates(certificates, policy)
        for certificate_id, (body, users) in wanted.items():
            force = any(user.force for user in users)
            if error := await self._put_certificate(certificate_id, body, force=force):
                refused |= _served_names(body)
                message = f"the gateway refused the certificate for {body['hostnames'][0]}: {error}"
                failures += [
                    ObjectCondition(
                        user.source, None, "ResolvedRefs", False, "InvalidCertificateRef", message
                    )
                    for user in users
                ]
        for certificate_id in self._certificates.keys() - wanted.keys():
            # A record's ID changes with its hostnames, so this may be the one that still works.
            if refused.isdisjoint(_served_names(self._certificates[certificate_id])):
                record = self._certificates.pop(certificate_id)
                await self._delete(f"{_CERTIFICATES}/{certificate_id}", record)
        return failures

    async def assign_ports(
        self, ports: Sequence[Port], policy: TranslationSettings, targeted: Collection[int]
    ) -> tuple[dict[Port, int], bool]:
        """Give each port a pool port, and release the other pool ports.

        A pool port is released only in the call after the one that stopped returning it, so that
        the caller can update its Service in between.
        A namespace gets another port only while it holds fewer than remain free.

        Args:
            targeted: The pool ports that Services forward to. They get no new user, because a
                public Service that is not yet updated or deleted would lead to that user.

        Returns:
            The pool port of each port that has one, and whether ports await their release.
        """
        own = {port: record for port, record in self._bindings.items() if self._is_ours(record)}
        stored = {
            (record["listener"], record["tls"], record.get("tenant")): number
            for number, record in own.items()
            if number in self._pool
        }
        assigned = {
            port: stored[key]
            for port in ports
            if (key := (port.listener, port.tls, policy.tenant(port.owner.namespace))) in stored
        }
        unused = own.keys() - assigned.values()
        deferred = unused if self._assigned is None else unused.intersection(self._assigned)
        for number in unused - deferred:
            await self._delete(f"{_LISTENERS}/{self._cluster}/{number}", self._bindings.pop(number))
            if number in self._pool:
                self._pool.remove(number)
                self._pool.append(number)
        held = Counter(port.owner.namespace for port in assigned)
        refused: set[str] = set()
        for port in sorted(ports, key=lambda port: port.owner.seniority):
            namespace = port.owner.namespace
            if port not in assigned and namespace not in refused:
                tenant = policy.tenant(namespace)
                free = await self._bind_free_port(port, tenant, targeted, held=held[namespace])
                if free is None:
                    refused.add(namespace)
                else:
                    assigned[port] = free
                    held[namespace] += 1
        self._assigned = set(assigned.values())
        return assigned, bool(deferred)

    async def release(self) -> None:
        """Delete all of this controller's records, also those of other gateway clusters."""
        await self.write_certificates((), TranslationSettings())
        for binding in filter(self._is_ours, await self._api.list_all(_LISTENERS, "listeners")):
            await self._delete(f"{_LISTENERS}/{binding['cluster']}/{binding['port']}", binding)

    def _is_ours(self, record: Json) -> bool:
        return bool(record["labels"].get(_HOLDER_LABEL) == self._holder)

    def _wanted_certificates(
        self, certificates: Iterable[Certificate], policy: TranslationSettings
    ) -> dict[str, tuple[Json, list[Certificate]]]:
        """Return the records by ID, each with its users. A renewal keeps its record's ID."""
        users: dict[tuple[str | None, tuple[str, ...], str, str], list[Certificate]] = {}
        for certificate in certificates:
            hostnames = sorted(set(certificate.hostnames))
            for start in range(0, len(hostnames), MAX_HOSTNAMES):
                names = tuple(hostnames[start : start + MAX_HOSTNAMES])
                identity = (certificate.listener, names, certificate.chain, certificate.key)
                users.setdefault(identity, []).append(certificate)
        wanted = {}
        # The same names may have several certificates, such as one for RSA and one for ECDSA.
        positions = Counter[tuple[str | None, tuple[str, ...]]]()
        for (listener, names, chain, key), group in users.items():
            positions[listener, names] += 1
            tenant = policy.tenant(group[0].source.namespace)
            text = json.dumps([self._holder, tenant, listener, names, positions[listener, names]])
            body = {
                "listener": listener,
                "hostnames": list(names),
                "renew": False,
                "certificate": chain,
                "key": key,
                "tenant": tenant,
                "labels": self._labels,
            }
            wanted[f"k8s-{sha256(text.encode()).hexdigest()[:32]}"] = (body, group)
        return wanted

    async def _put_certificate(self, certificate_id: str, body: Json, *, force: bool) -> str:
        """Store a certificate unless it is stored already. Return the error, or ""."""
        fingerprint = sha256(body["certificate"].encode()).hexdigest()
        if self._certificates.get(certificate_id, {}).get("fingerprint") == fingerprint:
            return ""
        refused, error = self._refusals.get(certificate_id, (None, ""))
        if refused == (body, force):
            return error
        path = f"{_CERTIFICATES}/{certificate_id}{'?force=true' if force else ''}"
        response = await self._api.request("PUT", path, body, tenant=body["tenant"])
        if response.status not in _SUCCESS:
            error = response.error.replace("set force", f"annotate its Secret with {_FORCE}")
            self._refusals[certificate_id] = ((body, force), error)
            return error
        self._certificates[certificate_id] = response.body
        return ""

    async def _bind_free_port(
        self, port: Port, tenant: str, targeted: Collection[int], *, held: int
    ) -> int | None:
        """Return a newly assigned pool port, or None. The namespace already has `held` ports."""
        free = [number for number in self._pool if number not in self._bindings]
        if not can_acquire_share(len(self._pool), len(self._pool) - len(free), held):
            return None
        for number in free:
            if number in targeted:
                continue
            status = await self._bind(number, port, tenant)
            if status not in _TAKEN:
                return number if status in _SUCCESS else None
        return None

    async def _bind(self, number: int, port: Port, tenant: str) -> int:
        """Try to make a pool port serve a listener, and return the HTTP status."""
        path = f"{_LISTENERS}/{self._cluster}/{number}"
        body = {
            "listener": port.listener,
            "tls": port.tls,
            "tenant": tenant,
            "labels": self._labels,
        }
        response = await self._api.request("PUT", path, body, {"If-None-Match": "*"}, tenant=tenant)
        if response.status in _SUCCESS:
            self._bindings[number] = response.body
        elif response.status not in _TAKEN:
            _log.warning("cannot assign port %d to %s: %s", number, port.owner, response.error)
        return response.status

    async def _delete(self, path: str, record: Json) -> None:
        response = await self._api.request("DELETE", path, tenant=record.get("tenant"))
        if response.status not in (HTTPStatus.NO_CONTENT, HTTPStatus.NOT_FOUND):
            _log.warning("cannot delete %s: %s", path, response.error)
