"""The API operation that revokes a host, however it came to be trusted."""

import os
from dataclasses import replace

from pydantic import Field

from smartgw.control.api.models import Id, Model
from smartgw.control.api.operations import (
    ApiRequest,
    Endpoints,
    OperationScope,
    Reply,
    ResponseSpec,
    endpoint,
)
from smartgw.control.api.resources import store_of
from smartgw.control.api.responses import ApiError
from smartgw.control.context import Context
from smartgw.features.credentials.join_tokens import writable_token
from smartgw.features.hosts.api.enrollments import with_creator
from smartgw.features.hosts.api.hosts import HostsApi, unknown_host
from smartgw.features.hosts.known_hosts import KnownHosts
from smartgw.features.hosts.records import (
    BY_HOST,
    REVOKED_EXPIRY,
    binding_enrollment,
    enrollment_key,
    token_key,
    tokens_of_host,
)
from smartgw.features.hosts.settings import TunnelsConfig
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.kinds import Record
from smartgw_hosts.protocol.enrollment import Enrollment
from smartgw_hosts.protocol.identity import SEED_BYTES, Identity


class HostRevocation(Model):
    """Selects the host's cluster."""

    cluster: Id | None = Field(
        default=None, examples=[None], description="The cluster, if several have this host ID."
    )


class RevokedHost(Model):
    """A host that is no longer trusted."""

    revoked: str = Field(examples=["shop-1"], description="The host's ID.")
    cluster: str = Field(examples=["eu-1"])


class HostRevocationApi(Endpoints, tag="enrollments"):
    """Revokes hosts."""

    def __init__(self, context: Context, hosts: KnownHosts) -> None:
        self._hosts = hosts
        self._context = context

    @endpoint(
        "POST",
        "/api/v3/hosts/{host_id}/revoke",
        RevokedHost,
        ResponseSpec(404, "No such host is trusted."),
        ResponseSpec(409, "`cluster` is required."),
        scope=OperationScope.TENANTS,
        for_apps=True,
        previews=True,
    )
    async def revoke_host_by_id(self, call: ApiRequest, body: HostRevocation) -> Reply:
        """Revoke a host.

        Closes the host's connections within two seconds, whether it joined with a token, was
        enrolled, or was approved by the platform's verifier. Tenants can revoke the hosts that
        joined with their own tokens.
        """
        call.require_permission()
        host_id = call.path["host_id"]
        store = store_of(self._context)
        await store.sync()
        tokens = tokens_of_host(store.state, host_id, call.service.permissions)
        enrolled = _enrolled_in(store.state, host_id) if call.can_access(None) else set()
        verifier = self._context.settings.section(TunnelsConfig).verifier_url
        has_verifier = call.can_access(None) and verifier is not None
        clusters = _among({*enrolled, *(token.cluster for token in tokens)}, body.cluster)
        if has_verifier and not clusters:
            clusters = enrolled = _among(await self._connected_in(host_id), body.cluster)
        cluster = _only(clusters, host_id)
        tokens = [token for token in tokens if token.cluster == cluster]

        def plan(state: ConfigState) -> StateChange:
            change: dict[str, Record | None] = {}
            for listed in tokens:
                token = writable_token(call, state, listed.token_id)
                if (key := dict(token.hosts).get(host_id)) is not None:
                    change[token_key(token.token_id)] = token.revoke(key)
            if cluster in enrolled:
                block = _block(state, cluster, host_id, overrules_verifier=has_verifier)
                change[enrollment_key(cluster, host_id)] = with_creator(block, call.intent)
            if not change:
                raise unknown_host(host_id)
            return change

        await store.commit(plan, replace(call.intent, revokes=True))
        subject = {"host_id": host_id}
        for token in tokens[:1]:
            subject["token_id"] = token.token_id
            subject |= {"app_id": token.app_id} if token.app_id else {}
        await self._context.audit.record(call, "host.revoke", subject, {"host_id": host_id}, None)
        return Reply({"revoked": host_id, "cluster": cluster})

    async def _connected_in(self, host_id: str) -> set[str]:
        """Return the clusters that know a host, which the verifier may have approved."""
        operation = HostsApi.operations["read_host"]
        answers = await self._context.api.relay.query_all(operation, {"host_id": host_id})
        clusters = {name.partition("/")[0] for name, host in answers.items() if host}
        if self._hosts.find(host_id) is not None:
            clusters.add(self._context.settings.cluster)
        return clusters


def _enrolled_in(state: ConfigState, host_id: str) -> set[str]:
    """Return the clusters in which an enrollment decides about a host ID."""
    named = state.find(Enrollment, BY_HOST, host_id)
    keys = {entry.cluster: enrollment_key(entry.cluster, host_id) for entry in named}
    return {cluster for cluster, key in keys.items() if binding_enrollment(state, key)}


def _among(clusters: set[str], chosen: str | None) -> set[str]:
    return clusters if chosen is None else clusters & {chosen}


def _only(clusters: set[str], host_id: str) -> str:
    if not clusters:
        raise unknown_host(host_id)
    if len(clusters) > 1:
        names = " and ".join(sorted(clusters))
        message = f"host {host_id} is enrolled in {names}; choose one with --cluster"
        raise ApiError(409, "ambiguous_host", message, pointer="/cluster")
    return min(clusters)


def _block(
    state: ConfigState, cluster: str, host_id: str, *, overrules_verifier: bool
) -> Enrollment:
    """Return an enrollment that has expired.

    A deleted one would return with the next `apply`, and the verifier may approve any host that
    has none.
    """
    current = state.get(enrollment_key(cluster, host_id), Enrollment)
    key = current.key if current else Identity.from_seed(os.urandom(SEED_BYTES)).public_key
    apps = ("revoked",) if overrules_verifier else ()
    return Enrollment(host_id, key, cluster, apps, REVOKED_EXPIRY)
