"""The API's operations on apps and enrolments (contract 10.1, 1.4, 3.3, 3.4, 3.9)."""

from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from typing import Any

from smartgw.control.api import models
from smartgw.control.api.audit import Audit
from smartgw.control.api.operations import (
    About,
    Call,
    Endpoints,
    Reply,
    ResponseSpec,
    endpoint,
)
from smartgw.control.api.resources import Records, etag_of, updated_at
from smartgw.control.api.responses import ApiError, BadBody, parameter, rfc3339
from smartgw.control.api.rights import tenant_named
from smartgw.features.apps.api.models import AppResource, Apps, AppsPage, AppWrite
from smartgw.features.apps.queries import app_names, is_internal_app
from smartgw.features.apps.records import APP_CODEC, APPS, App, app_key, register
from smartgw.features.apps.rule_records import RULE_PARTS, rules_key, rules_part_key
from smartgw.features.apps.terms import TERMS, parse_terms, write_terms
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
from smartgw.state.desired import Desired, StateChange, Stored
from smartgw.state.interface import DurableState
from smartgw_hosts.protocol.enrolment import Enrolment
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.protocol.ids import check_app_id, check_id

_AWAY = ResponseSpec(
    503, "The state is not known, or the change cannot be stored now.", models.Error
)
_TAKEN = ResponseSpec(409, "A name is another app's, or others changed it at once.", models.Error)
_CLASH = ResponseSpec(409, "Others changed it at once.", models.Error)
_GONE = ResponseSpec(204, "It is deleted.")


class Control(Endpoints, tag="enrolments"):
    """Apps, enrollments and enrollment tokens.

    Args:
        durable: returns the store, or None without one.
        base_domains: returns the domains below which apps have their labels.
        before_deletion: called with the id of an app before it is deleted. It may refuse.
        dialled: returns the URL at which hosts dial a cluster, if known, and the keys to pin there.
    """

    def __init__(
        self,
        durable: Callable[[], DurableState | None],
        audit: Audit,
        base_domains: Callable[[], tuple[str, ...]],
        before_deletion: Callable[[str], Awaitable[None]],
        dialled: Callable[[str], tuple[str | None, tuple[str, ...]]],
    ) -> None:
        self._base_domains = base_domains
        self._before_deletion = before_deletion
        self._apps = Records(durable, audit, kind=APPS, name="app", shown=self._app_json)
        self._enrolments = Records(
            durable, audit, kind=ENROLMENTS, name="enrolment", shown=_enrolment_json
        )
        self._tokens = Records(
            durable, audit, kind=TOKENS, name="enrolment_token", shown=self._token_json
        )
        self._dialled = dialled
        self._durable = durable

    # ---- apps ----

    @endpoint(
        "GET",
        "/api/v3/apps",
        ResponseSpec(200, "A page of apps.", Apps),
        _AWAY,
        tag="apps",
        query=AppsPage,
        about=About.TENANTS,
    )
    async def list_apps(self, call: Call) -> Reply:
        """Registered apps.

        By id. Apps that hosts announce and nobody registered are not among them.
        """
        page: AppsPage = call.query
        state = page.state
        return await self._apps.page(
            call,
            "apps",
            lambda record: state is None or (isinstance(record, App) and record.state == state),
        )

    @endpoint(
        "GET",
        "/api/v3/apps/{app_id}",
        ResponseSpec(200, "The app.", AppResource),
        _AWAY,
        tag="apps",
        versioned=True,
    )
    async def read_app(self, call: Call) -> Reply:
        """One registered app.

        As it is in force at this gateway; Age says for how long that may be out of date.
        """
        app_id = _app_id(call)
        return self._apps.read(call, app_key(app_id), app_id)

    @endpoint(
        "PUT",
        "/api/v3/apps/{app_id}",
        ResponseSpec(200, "Replaced, or the same as before.", AppResource),
        ResponseSpec(201, "Registered.", AppResource),
        _TAKEN,
        _AWAY,
        tag="apps",
        body=AppWrite,
        versioned=True,
        about=About.TENANTS,
    )
    async def put_app(self, call: Call) -> Reply:
        """Register an app, or replace what was decided about it.

        The whole is replaced: what is left out has its default. Safe to repeat. In force at every
        gateway within two seconds.
        """
        app_id = _app_id(call)
        wanted: AppWrite = call.body
        app = app_of(app_id, wanted)

        def place(name: str) -> str:
            names = wanted.hostnames
            return f"/hostnames/{names.index(name)}" if name in names else "/label"

        app = replace(app, tenant=tenant_named(call.service.rights, app.tenant))
        return await self._apps.put(call, app, {"app_id": app_id}, place)

    @endpoint(
        "DELETE",
        "/api/v3/apps/{app_id}",
        _GONE,
        ResponseSpec(409, "It would be open then, or others changed it at once.", models.Error),
        _AWAY,
        tag="apps",
        versioned=True,
    )
    async def delete_app(self, call: Call) -> Reply:
        """Forget what was decided about an app.

        Its names are free again. An app that hosts still announce is then served as an unregistered
        one, where the settings allow it: retire it first.
        """
        app_id = _app_id(call)
        before_it, along = partial(self._before_deletion, app_id), partial(_without_rules, app_id)
        return await self._apps.delete(call, app_key(app_id), {"app_id": app_id}, before_it, along)

    def _app_json(self, desired: Desired, stored: Stored) -> dict[str, Any]:
        app = stored.record
        assert isinstance(app, App)
        label, hostnames = app_names(desired, app)
        below = () if label is None else (f"{label}.{base}" for base in self._base_domains())
        return {
            **APP_CODEC.dump(app, include_defaults=True),
            **write_terms(app.terms),
            "internal": is_internal_app(desired, app.app_id),
            "served": [*below, *hostnames],
            "etag": etag_of(stored),
            "updated_at": updated_at(stored),
        }

    # ---- enrolments ----

    @endpoint(
        "GET",
        "/api/v3/enrolments",
        ResponseSpec(200, "A page of enrolments.", Enrolments),
        _AWAY,
        query=EnrolmentsPage,
    )
    async def list_enrolments(self, call: Call) -> Reply:
        """Enrolments.

        Those made here, of every cluster; entries of enrolment files are not among them.
        """
        page: EnrolmentsPage = call.query
        cluster = page.cluster
        return await self._enrolments.page(
            call,
            "enrolments",
            lambda record: (
                cluster is None or (isinstance(record, Enrolment) and record.cluster == cluster)
            ),
        )

    @endpoint(
        "GET",
        "/api/v3/enrolments/{cluster}/{host_id}",
        ResponseSpec(200, "The enrolment.", EnrolmentResource),
        _AWAY,
        versioned=True,
    )
    async def read_enrolment(self, call: Call) -> Reply:
        """One enrolment.

        As it is in force at this gateway.
        """
        cluster, host_id = _host(call)
        return self._enrolments.read(call, enrolment_key(cluster, host_id), host_id)

    @endpoint(
        "PUT",
        "/api/v3/enrolments/{cluster}/{host_id}",
        ResponseSpec(200, "Replaced, or the same as before.", EnrolmentResource),
        ResponseSpec(201, "Enrolled.", EnrolmentResource),
        _CLASH,
        _AWAY,
        body=EnrolmentWrite,
        versioned=True,
    )
    async def put_enrolment(self, call: Call) -> Reply:
        """Trust a host with a key and apps, or replace that.

        In force at every gateway of its cluster within two seconds. Safe to repeat.
        """
        cluster, host_id = _host(call)
        enrolment = enrolment_of(cluster, host_id, call.body)
        subject = {"cluster": cluster, "host_id": host_id}
        return await self._enrolments.put(call, enrolment, subject)

    @endpoint(
        "DELETE", "/api/v3/enrolments/{cluster}/{host_id}", _GONE, _CLASH, _AWAY, versioned=True
    )
    async def delete_enrolment(self, call: Call) -> Reply:
        """Trust a host no more.

        Its traffic and its connections end within two seconds.
        """
        cluster, host_id = _host(call)
        subject = {"host_id": host_id, "cluster": cluster}
        return await self._enrolments.delete(call, enrolment_key(cluster, host_id), subject)

    # ---- enrolment tokens ----

    @endpoint(
        "GET",
        "/api/v3/enrolment-tokens",
        ResponseSpec(200, "A page of tokens.", Tokens),
        _AWAY,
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
        _AWAY,
        body=TokenWrite,
        versioned=True,
    )
    async def put_enrolment_token(self, call: Call) -> Reply:
        """Let hosts enrol themselves by a secret.

        Hosts that dial a gateway of the cluster show it once. Safe to repeat; a token never
        changes.
        """
        cluster, token_id = _token(call)
        wanted: TokenWrite = call.body
        token = EnrolmentToken(
            token_id,
            wanted.digest,
            apps=tuple(wanted.apps),
            uses=wanted.uses,
            expires=models.unix_of(wanted.expires),
            prefix=wanted.prefix,
            cluster=cluster,
            ephemeral=wanted.ephemeral,
        )
        durable = self._durable()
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
        _GONE,
        _CLASH,
        _AWAY,
        versioned=True,
    )
    async def delete_enrolment_token(self, call: Call) -> Reply:
        """Take a token back, and what it has enrolled.

        The traffic and the connections of these hosts end within two seconds.
        """
        cluster, token_id = _token(call)
        subject = {"token_id": token_id, "cluster": cluster}
        return await self._tokens.delete(call, token_key(cluster, token_id), subject)

    def _token_json(self, desired: Desired, stored: Stored) -> dict[str, Any]:
        token = stored.record
        assert isinstance(token, EnrolmentToken)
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
            "etag": etag_of(stored),
            "updated_at": updated_at(stored),
        }


def app_of(app_id: str, wanted: AppWrite) -> App:
    """Return the record of an app. Raises BadBody."""
    try:
        terms = parse_terms(wanted)
    except ValueError as error:
        member, _, text = str(error).partition(": ")
        raise BadBody((f"/{member}", text)) from None
    return register(app_id=app_id, terms=terms, **wanted.model_dump(exclude={*TERMS}))


def enrolment_of(cluster: str, host_id: str, wanted: EnrolmentWrite) -> Enrolment:
    """Return the record of an enrolment."""
    key, apps = PublicKey.parse(wanted.key), tuple(wanted.apps)
    expires = None if wanted.expires is None else models.unix_of(wanted.expires)
    return Enrolment(host_id, key, cluster, apps, expires)


def _without_rules(app_id: str, desired: Desired) -> StateChange:
    """Delete the rules of an app. Deleted before the app, they would leave it without guards."""
    prefix = rules_part_key(app_id, "")
    parts = (key for key in desired.listed(RULE_PARTS) if key.startswith(prefix))
    return desired.differing(dict.fromkeys((*parts, rules_key(app_id))))


def _app_id(call: Call) -> str:
    return parameter(check_app_id, call.path["app_id"], "app_id")


def _host(call: Call) -> tuple[str, str]:
    cluster = parameter(partial(check_id, "cluster id"), call.path["cluster"], "cluster")
    return cluster, parameter(partial(check_id, "host id"), call.path["host_id"], "host_id")


def _token(call: Call) -> tuple[str, str]:
    cluster = parameter(partial(check_id, "cluster id"), call.path["cluster"], "cluster")
    return cluster, parameter(partial(check_id, "token id"), call.path["token_id"], "token_id")


def _enrolment_json(desired: Desired, stored: Stored) -> dict[str, Any]:
    enrolment = stored.record
    assert isinstance(enrolment, Enrolment)
    return {
        "host_id": enrolment.host_id,
        "cluster": enrolment.cluster,
        "key": enrolment.key.text,
        "key_id": enrolment.key.key_id,
        "apps": list(enrolment.apps),
        "expires": None if enrolment.expires is None else rfc3339(enrolment.expires),
        "etag": etag_of(stored),
        "updated_at": updated_at(stored),
    }
