"""The API's operations on certificates: list, order and upload (contract 9)."""

import base64
from collections.abc import Callable
from typing import TYPE_CHECKING

from pydantic import Field

from smartgw.base.hostnames import canonical_hostname
from smartgw.control.api.audit import Audit
from smartgw.control.api.models import Error, Model, Time
from smartgw.control.api.operations import (
    Call,
    Endpoints,
    Reply,
    ResponseSpec,
    endpoint,
)
from smartgw.control.api.resources import not_stored
from smartgw.control.api.responses import ApiError, parameter, rfc3339
from smartgw.features.probes.findings import fingerprint
from smartgw.state.interface import Conflict, StateUnavailable

if TYPE_CHECKING:
    from smartgw.features.certificates.data.records import CertificateRecord
    from smartgw.features.certificates.service import OrderedCertificates


_MOST_CHARACTERS, _MOST_OF_KEY = 24_000, 4_096
"""Of a chain; and of a key, enough for RSA with 4,096 bits."""


class CertificateResource(Model):
    """One certificate."""

    name: str = Field(examples=["smart-app.example"], description="Its first hostname.")
    names: list[str] = Field(examples=[["smart-app.example", "*.smart-app.example"]])
    app_id: str | None = Field(description="Whose domain it is for; null: the gateways' own.")
    state: str = Field(
        examples=["valid"],
        description="`valid`; `failing`: valid, and the last attempt at a new one came to nothing; "
        "`ordering`; `missing`.",
    )
    by_operator: bool = Field(
        examples=[False], description="Somebody brought it, the gateways did not order it."
    )
    not_after: Time | None = Field(description="When it ends.")
    next_at: Time | None = Field(description="When the next one is ordered.")
    gateway: str | None = Field(description="Which gateway orders it now.")
    failures: int = Field(examples=[0], description="Attempts in a row that came to nothing.")
    reason: str | None = Field(description="Why there is none, or no new one.")
    since: Time | None = Field(description="Since when that is so.")
    hint: str | None = Field(description="What to do about it.")


class CertificateWrite(Model):
    """A certificate of your own, with its key. Both are encrypted before they are stored."""

    certificate: str = Field(
        max_length=_MOST_CHARACTERS,
        description="PEM, with the certificates of those that signed it, in any order.",
    )
    key: str = Field(max_length=_MOST_OF_KEY, repr=False, description="PEM, without a passphrase.")


class RootOf(Model):
    """Which root of your own authority is requested."""

    root_of: str | None = Field(
        None,
        max_length=253,
        description="With a hostname, `roots` has only the root that signs for it.",
        examples=["shop.localhost"],
    )


class CertificateList(Model):
    """All certificates of the gateways."""

    certificates: list[CertificateResource]
    accounts: dict[str, str] = Field(
        description="URL of the account with each authority that this gateway has asked since its "
        "start, for CAA records."
    )
    roots: dict[str, str] = Field(
        description="Root certificates of your own authority, by domain, in PEM."
    )
    second_key_secrets: int | None = Field(
        description="Secrets that only `vault.second_key_file` opens: at 0 you can remove it. "
        "null: there is no such file, or not all gateways have the same `vault.key_file`."
    )


class CertificateControl(Endpoints, tag="certificates"):
    """Lists, renews and replaces certificates.

    `certificates` returns the object that orders certificates.
    """

    def __init__(
        self, certificates: "Callable[[], OrderedCertificates | None]", audit: Audit
    ) -> None:
        self._certificates = certificates
        self._audit = audit

    def _orders(self) -> "OrderedCertificates":
        orders = self._certificates()
        if orders is None:
            message = "no authority is named; write certs.authorities into the configuration"
            raise ApiError(404, "no_authority", message)
        return orders

    @endpoint(
        "GET",
        "/api/v3/certificates",
        ResponseSpec(200, "The certificates.", CertificateList),
        ResponseSpec(404, "No authority is named in the settings.", Error),
    )
    async def list_certificates(self, call: Call, query: RootOf) -> Reply:
        """Certificates that the gateways share.

        Those of `certs.files` are not among them.
        """
        orders = self._orders()
        signed = query.root_of and parameter(canonical_hostname, query.root_of, "root_of")
        found = [
            dict(one)
            | {name: one[name] and rfc3339(one[name]) for name in ("not_after", "next_at", "since")}
            for one in await orders.view.listed()
        ]
        return Reply(
            {
                "certificates": found,
                "accounts": dict(orders.runner.authorities.urls()),
                "roots": orders.runner.authorities.roots(signed or None),
                "second_key_secrets": orders.rotation.left,
            }
        )

    @endpoint(
        "POST",
        "/api/v3/certificates/{hostname}/renew",
        ResponseSpec(204, "It will be ordered."),
        ResponseSpec(404, "There is none of this name.", Error),
        ResponseSpec(409, "It is being ordered.", Error),
        ResponseSpec(503, "The state is not there.", Error),
        stateless=True,
    )
    async def renew_certificate(self, call: Call) -> Reply:
        """Order a new certificate now.

        With a new private key. The old one serves until the new one is there.
        """
        name = call.path["hostname"].lower()
        try:
            known = await self._orders().runner.renew(name)
        except Conflict:
            message = f"the certificate of {name} is being ordered; look again in a minute"
            raise ApiError(409, "being_ordered", message) from None
        except StateUnavailable as error:
            raise not_stored(error) from None
        if not known:
            raise ApiError(404, "unknown_certificate", f"no certificate is ordered for {name}")
        await self._note(call, "certificate.renew", name)
        return Reply(None, 204)

    @endpoint(
        "PUT",
        "/api/v3/certificates/{hostname}",
        ResponseSpec(204, "It is in force."),
        ResponseSpec(400, "It has a fault, which `fault` names.", Error),
        ResponseSpec(409, "Another one was stored at the same moment.", Error),
        ResponseSpec(503, "The state is not there.", Error),
        stateless=True,
    )
    async def replace_certificate(self, call: Call, body: CertificateWrite) -> Reply:
        """Bring a certificate of your own.

        All gateways serve it within seconds, also for a hostname whose traffic comes later. They
        order one themselves when a sixth of its life is left.
        """
        # Late, for reading certificates takes memory that most gateways need not spend.
        from smartgw_certs.checks import REMEDIES, CertificateRefused

        name = parameter(canonical_hostname, call.path["hostname"], "hostname")
        try:
            before, after = await self._orders().runner.upload(
                name, body.certificate.encode(), body.key.encode()
            )
        except CertificateRefused as refused:
            message = f"{refused}; {REMEDIES[refused.fault]}"
            more = {"fault": refused.fault.value}
            raise ApiError(400, "bad_certificate", message, more=more) from None
        except Conflict:
            message = f"another certificate of {name} was stored at the same moment: send it again"
            raise ApiError(409, "conflict", message) from None
        except StateUnavailable as error:
            raise not_stored(error) from None
        await self._note(
            call,
            action="certificate.replace",
            name=name,
            before=_audited(before),
            after=_audited(after),
        )
        return Reply(None, 204)

    async def _note(
        self, call: Call, action: str, name: str, before: object = None, after: object = None
    ) -> None:
        subject = {"certificate": name}
        await self._audit.note(call.service, call.request_id, action, subject, before, after)


def _audited(record: "CertificateRecord | None") -> dict[str, object] | None:
    """Return what identifies a certificate in the audit log. The private key is left out."""
    if record is None or not record.chain:
        return None
    leaf = record.chain.partition("-----END")[0].partition("CERTIFICATE-----")[2]
    return {
        "names": list(record.names),
        "sha256": fingerprint(base64.b64decode(leaf)),
        "not_before": rfc3339(record.not_before),
        "not_after": rfc3339(record.not_after),
        "by_operator": record.by_operator,
    }
