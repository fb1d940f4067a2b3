"""The API's operations on enrollments and enrollment tokens (contract 10.1, 1.4)."""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

from smartgw.control.api import models
from smartgw.control.api.operations import (
    Call,
    Endpoints,
    Reply,
    ResponseSpec,
    endpoint,
)
from smartgw.control.api.resources import CONFLICT, DELETED, UNAVAILABLE, Records, Resource
from smartgw.control.api.responses import ApiError, parameter, rfc3339
from smartgw.control.context import Context
from smartgw.features.hosts.api.models import (
    EnrolmentResource,
    Enrolments,
    EnrolmentsPage,
    EnrolmentWrite,
    TokenResource,
    Tokens,
    TokenWrite,
)
from smartgw.features.hosts.records import ENROLMENTS, TOKENS, enrolment_key, token_key
from smartgw.features.hosts.tokens import EnrolmentToken
from smartgw.state.desired import Desired, Stored
from smartgw_hosts.protocol.enrolment import Enrolment
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.protocol.ids import check_id


def enrolment_of(cluster: str, host_id: str, wanted: EnrolmentWrite) -> Enrolment:
    """Return the record of an enrolment."""
    key, apps = PublicKey.parse(wanted.key), tuple(wanted.apps)
    expires = None if wanted.expires is None else models.unix_of(wanted.expires)
    return Enrolment(host_id, key, cluster, apps, expires)


def _enrolment_json(desired: Desired, enrolment: Enrolment) -> dict[str, Any]:
    return {
        "host_id": enrolment.host_id,
        "cluster": enrolment.cluster,
        "key": enrolment.key.text,
        "key_id": enrolment.key.key_id,
        "apps": list(enrolment.apps),
        "expires": None if enrolment.expires is None else rfc3339(enrolment.expires),
    }


_check_cluster = partial(check_id, "cluster id")

ENROLLMENTS_API = Resource(
    kind=ENROLMENTS,
    name="enrolment",
    path="/api/v3/enrolments/{cluster}/{host_id}",
    tag="enrolments",
    key=enrolment_key,
    make=enrolment_of,
    body=EnrolmentWrite,
    model=EnrolmentResource,
    shown=_enrolment_json,
    checks={"cluster": _check_cluster, "host_id": partial(check_id, "host id")},
    query=EnrolmentsPage,
    page=Enrolments,
    docs={
        "list": (
            "Enrolments",
            "Those made here, of every cluster; entries of enrolment files are not among them.",
        ),
        "read": ("One enrolment", "As it is in force at this gateway."),
        "put": (
            "Trust a host with a key and apps, or replace that",
            "In force at every gateway of its cluster within two seconds. Safe to repeat.",
        ),
        "delete": (
            "Trust a host no more",
            "Its traffic and its connections end within two seconds.",
        ),
    },
    created="Enrolled.",
)


class TokensApi(Endpoints, tag="enrolments"):
    """Enrollment tokens.

    Args:
        dialled: returns the URL at which hosts dial a cluster, if known, and the keys to pin there.
    """

    def __init__(
        self, context: Context, dialled: Callable[[str], tuple[str | None, tuple[str, ...]]]
    ) -> None:
        self._context = context
        self._dialled = dialled
        self._tokens = Records(
            lambda: context.durable,
            context.audit,
            kind=TOKENS,
            name="enrolment_token",
            shown=self._token_json,
        )

    @endpoint(
        "GET",
        "/api/v3/enrolment-tokens",
        ResponseSpec(200, "A page of tokens.", Tokens),
        UNAVAILABLE,
        query=models.Page,
    )
    async def list_enrolment_tokens(self, call: Call) -> Reply:
        """Enrolment tokens.

        Of every cluster, with the hosts that each has enrolled.
        """
        return await self._tokens.page(call, "tokens")

    @endpoint(
        "PUT",
        "/api/v3/enrolment-tokens/{cluster}/{token_id}",
        ResponseSpec(200, "It was there already.", TokenResource),
        ResponseSpec(201, "Created.", TokenResource),
        ResponseSpec(409, "There is another token with this id.", models.Error),
        UNAVAILABLE,
        versioned=True,
    )
    async def put_enrolment_token(self, call: Call, body: TokenWrite) -> Reply:
        """Let hosts enrol themselves by a secret.

        Hosts that dial a gateway of the cluster show it once. Safe to repeat; a token never
        changes.
        """
        cluster, token_id = _token(call)
        token = EnrolmentToken(
            token_id,
            body.digest,
            apps=tuple(body.apps),
            uses=body.uses,
            expires=models.unix_of(body.expires),
            prefix=body.prefix,
            cluster=cluster,
            ephemeral=body.ephemeral,
        )
        durable = self._context.durable
        found = durable and durable.desired.records.get(token_key(cluster, token_id))
        if isinstance(found, Stored) and isinstance(found.record, EnrolmentToken):
            # What it has enrolled stays.
            if replace(found.record, hosts=(), ended=0) != token:
                message = f"there is another enrolment token {token_id}; choose another id"
                raise ApiError(409, "conflict", message)
            token = found.record
        return await self._tokens.put(call, token, {"token_id": token_id, "cluster": cluster})

    @endpoint(
        "DELETE",
        "/api/v3/enrolment-tokens/{cluster}/{token_id}",
        DELETED,
        CONFLICT,
        UNAVAILABLE,
        versioned=True,
    )
    async def delete_enrolment_token(self, call: Call) -> Reply:
        """Take a token back, and what it has enrolled.

        The traffic and the connections of these hosts end within two seconds.
        """
        cluster, token_id = _token(call)
        subject = {"token_id": token_id, "cluster": cluster}
        return await self._tokens.delete(call, token_key(cluster, token_id), subject)

    def _token_json(self, desired: Desired, token: EnrolmentToken) -> dict[str, Any]:
        url, pins = self._dialled(token.cluster)
        return {
            "token_id": token.token_id,
            "cluster": token.cluster,
            "apps": list(token.apps),
            "uses": token.uses,
            "expires": rfc3339(token.expires),
            "prefix": token.prefix,
            "ephemeral": token.ephemeral,
            "hosts": [host_id for host_id, _ in token.hosts],
            "url": url,
            "pin": pins[0] if pins else None,
            "other_pins": list(pins[1:]),
        }


def _token(call: Call) -> tuple[str, str]:
    cluster = parameter(_check_cluster, call.path["cluster"], "cluster")
    return cluster, parameter(partial(check_id, "token id"), call.path["token_id"], "token_id")
