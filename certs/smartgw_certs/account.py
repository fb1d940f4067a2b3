"""An ACME account and its certificate orders (RFC 8555).

Every call blocks, so run it in a thread. Concurrent calls use separate connections, so a slow
validation does not delay other orders.
"""

import contextlib
import json
import re
import ssl
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

from acme import challenges, client, errors, messages
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from josepy.errors import Error as JoseError
from josepy.jwa import ES256
from josepy.jwk import JWKEC

from smartgw_certs.admission import ChallengeType
from smartgw_certs.local import key_to_pem
from smartgw_certs.schedule import (
    DAY,
    HOUR,
    MAX_NONCE_RETRIES,
    MINUTE,
    NextAction,
    Period,
    RetryDecision,
    Step,
    decide_retry,
    retry_seconds,
)
from smartgw_certs.system_trust import TrustAdapter

ORDER_TIMEOUT: Final = timedelta(minutes=10)
"""How long the CA may take to validate and issue, once the challenge responses are visible."""
_NETWORK_TIMEOUT: Final = 30
_RENEWAL_POLL_SECONDS: Final = 6 * HOUR
_MAX_DETAIL_CHARS: Final = 2_000
_MAX_SUMMARY_CHARS: Final = 400
_ACME_ERRORS = (errors.Error, JoseError, OSError, ValueError, KeyError)


@dataclass(frozen=True, slots=True)
class ChallengeProof:
    """The response that the CA expects to find when it validates a challenge.

    Attributes:
        domain: The domain, without a leading `*.`.
        answer: The body at `/.well-known/acme-challenge/<token>`, or the TXT record value.
    """

    domain: str
    challenge_type: ChallengeType
    token: str
    answer: str


type Prove = Callable[[Sequence[ChallengeProof]], Sequence[ChallengeProof] | None]
"""Publishes challenge responses, and blocks until they are visible.

If only some of them can be published at once, it returns the others. It is called with those after
the CA has validated the first ones.
"""


@dataclass(frozen=True, slots=True)
class _Challenge:
    """A challenge to answer, with the URL of its authorization."""

    authorization: str
    body: messages.ChallengeBody
    proof: ChallengeProof


@dataclass(frozen=True, slots=True)
class AccountInfo:
    """Information about the CA and our account with it.

    Attributes:
        caa_identities: The names that identify the CA in CAA records. May be empty.
        account: The account URL.
    """

    caa_identities: tuple[str, ...]
    account: str


@dataclass(frozen=True, slots=True)
class ExternalAccount:
    """External account binding (EAB) credentials. The key is base64url-encoded."""

    key_id: str
    hmac_key: str = field(repr=False)


@dataclass(frozen=True, slots=True)
class OrderRequest:
    """The parameters of a certificate order.

    Attributes:
        challenge_types: In order of preference. The first type that the CA offers is used.
        profile: The certificate profile to request, if the CA offers it.
        replaces: The ID of the certificate that this order renews.
    """

    names: Sequence[str]
    challenge_types: Sequence[ChallengeType]
    profile: str = ""
    replaces: str = ""


class OrderFailed(Exception):
    """An ACME request failed. The message is the CA's reason, for the operator's log."""

    def __init__(
        self, detail: str, consequence: RetryDecision, *, about_account: bool = False
    ) -> None:
        printable = " ".join(detail[:_MAX_DETAIL_CHARS].split()).encode("unicode_escape").decode()
        super().__init__(printable[:_MAX_DETAIL_CHARS])
        self.consequence = consequence
        self._about_account = about_account

    def summary(self, *, for_tenant: bool) -> str:
        """Return a short reason to store with the certificate."""
        if for_tenant and self._about_account:
            return "the CA rejected the operator's account; the gateway's log has the reason"
        # Let's Encrypt's link for unpausing an account has a token that lists its other domains.
        text = re.sub(r"\?\S+", " (the gateway's log has the full link)", str(self))
        return text[:_MAX_SUMMARY_CHARS]


@dataclass(slots=True)
class _ResponseInfo:
    """The status, Retry-After value and error of the CA's last response."""

    status: int = 0
    retry_after: int = 0
    error_type: str = ""
    detail: str = ""

    def read_problem(self, problem: dict[str, Any]) -> None:
        """Take the error from a problem document (RFC 8555 6.7)."""
        self.error_type = str(problem.get("type", "")).rpartition(":")[2]
        parts = [item.get("detail") for item in (problem, *(problem.get("subproblems") or ()))]
        # `instance` is the page to visit, for example to accept new terms.
        reasons = "; ".join(filter(None, (*parts, problem.get("instance"))))
        self.detail = ": ".join(filter(None, (self.error_type, reasons))) or self.detail


class Account:
    """An account with one CA.

    Args:
        directory: The ACME directory URL.
        key: The account key in PEM format.
        ca_file: The root certificate for the CA's HTTPS API, or None for the system roots.
        contact: The email address for a new account. See also `update_contact`.
    """

    def __init__(
        self,
        directory: str,
        key: bytes,
        ca_file: Path | None = None,
        external: ExternalAccount | None = None,
        contact: str | None = None,
    ) -> None:
        self.contact = contact
        self.info: AccountInfo | None = None
        self._connect = partial(_Connection, directory, key, ca_file, external, contact)
        self._idle = [self._connect()]
        self._register_lock = threading.Lock()

    def ensure_registered(self) -> AccountInfo:
        """Register the account on first use and return its details. Raises OrderFailed."""
        # Concurrent first requests could create two accounts for one key.
        with self._register_lock:
            if self.info is None:
                with self._connection() as connection:
                    self.info = connection.register()
            return self.info

    def update_contact(self) -> bool:
        """Replace the contact address of an existing account if it differs (RFC 8555 7.3.2).

        This is separate from ordering, so that a rejected address never blocks a renewal.

        Returns:
            Whether the CA has stored a new address. Let's Encrypt stores none. Without a
            `contact`, the account is left unchanged.

        Raises:
            OrderFailed: the CA is unavailable or rejected the address.
        """
        if self.contact is None:
            return False
        self.ensure_registered()
        with self._connection() as connection:
            return connection.update_contact()

    def order(self, order_request: OrderRequest, prove: Prove) -> tuple[bytes, bytes]:
        """Order a certificate and return it with its new private key, both in PEM format.

        The exceptions of `prove` propagate to the caller.

        Raises:
            OrderFailed: The CA is unavailable or rejected the order.
        """
        self.ensure_registered()
        with self._connection() as connection:
            try:
                return connection.order(order_request, prove)
            except OrderFailed as error:
                if error.consequence.action is not NextAction.WITHOUT_REPLACES:
                    raise
            return connection.order(replace(order_request, replaces=""), prove)

    def renewal_window(self, id: str) -> tuple[Period | None, int]:
        """Fetch the CA's suggested renewal window for a certificate (RFC 9773).

        Returns:
            The window (None if the CA does not support this) and the seconds until the next poll.

        Raises:
            OrderFailed: The request failed.
        """
        self.ensure_registered()
        with self._connection() as connection:
            return connection.renewal_window(id)

    @contextlib.contextmanager
    def _connection(self) -> Iterator[_Connection]:
        """Borrow a connection that no other thread is using."""
        try:
            connection = self._idle.pop()
        except IndexError:
            connection = self._connect()
        try:
            yield connection
        finally:
            # The connection may have registered again after an error.
            self.info = connection.info or self.info
            self._idle.append(connection)


class _Connection:
    """An ACME client for one thread at a time. See `Account` for arguments and methods."""

    def __init__(
        self,
        directory: str,
        key: bytes,
        ca_file: Path | None,
        external: ExternalAccount | None,
        contact: str | None,
    ) -> None:
        self._contact = None if contact is None else f"mailto:{quote(contact, safe='@+')}"
        self._external = external
        self.info: AccountInfo | None = None
        self._directory = directory
        private = serialization.load_pem_private_key(key, None)
        assert isinstance(private, ec.EllipticCurvePrivateKey)
        self._key = JWKEC(key=private)
        self._last = _ResponseInfo()
        self._network = _Network(
            self._key,
            alg=ES256,
            verify_ssl=True if ca_file is None else str(ca_file),  # type: ignore[arg-type]
            user_agent="smart-gateway",
            timeout=_NETWORK_TIMEOUT,
        )
        self._network.session.mount("https://", TrustAdapter(has_ca_file=ca_file is not None))
        self._network.session.hooks["response"].append(self._record_response)
        self._client: client.ClientV2 | None = None

    def register(self) -> AccountInfo:
        try:
            self._open()
        except _ACME_ERRORS as error:
            raise self._failure(Step.ACCOUNT, error) from None
        assert self.info is not None
        return self.info

    def update_contact(self) -> bool:
        try:
            acme_client = self._open()
            assert self.info is not None
            registration = messages.RegistrationResource(
                body=messages.Registration(), uri=self.info.account
            )
            if acme_client.query_registration(registration).body.contact == (self._contact,):
                return False
            updated = acme_client.update_registration(
                registration, messages.Registration(contact=(self._contact,))
            )
        except _ACME_ERRORS as error:
            # `acme` forgets the account during a lookup, so this connection must register again.
            self._client = None
            raise self._failure(Step.ACCOUNT, error) from None
        return bool(updated.body.contact)

    def renewal_window(self, id: str) -> tuple[Period | None, int]:
        try:
            acme_client = self._open()
            if "renewalInfo" not in acme_client.directory.to_partial_json():
                return None, DAY
            url = f"{acme_client.directory['renewalInfo']}/{id}"
            answer = self._network.get(url, content_type="application/json")
            window = messages.RenewalInfo.from_json(answer.json()).suggested_window
        except _ACME_ERRORS as error:
            raise self._failure(Step.ACCOUNT, error) from None
        poll_seconds = self._last.retry_after or _RENEWAL_POLL_SECONDS
        span = Period(int(window.start.timestamp()), int(window.end.timestamp()))
        return span, min(DAY, max(MINUTE, poll_seconds))

    def order(self, order_request: OrderRequest, prove: Prove) -> tuple[bytes, bytes]:
        key, request = _generate_csr(order_request.names)
        step, replaces = Step.ACCOUNT, False
        try:
            acme_client = self._open()
            replaces = bool(order_request.replaces) and (
                "renewalInfo" in acme_client.directory.to_partial_json()
            )
            offered = acme_client.directory.meta.profiles or {}
            step = Step.ORDER
            self._network.replaces = order_request.replaces if replaces else ""
            profile = order_request.profile if order_request.profile in offered else None
            order = acme_client.new_order(request, profile=profile)
            step = Step.CHALLENGE
            pending = self._challenges(order, order_request.challenge_types)
        except _ACME_ERRORS as error:
            raise self._failure(step, error, replaces=replaces) from None
        while True:
            proofs = (challenge.proof for challenge in pending)
            unpublished = [p for p in proofs if p.challenge_type is not ChallengeType.DNS_PERSIST]
            deferred = prove(unpublished) or ()
            deadline = datetime.now() + ORDER_TIMEOUT
            ready = [challenge for challenge in pending if challenge.proof not in deferred]
            pending = [challenge for challenge in pending if challenge.proof in deferred]
            try:
                self._validate(acme_client, order, ready, deadline)
                if not pending:
                    step = Step.FINALIZE
                    return acme_client.finalize_order(order, deadline).fullchain_pem.encode(), key
            except _ACME_ERRORS as error:
                raise self._failure(step, error) from None

    def _validate(
        self,
        acme_client: client.ClientV2,
        order: messages.OrderResource,
        ready: Sequence[_Challenge],
        deadline: datetime,
    ) -> None:
        """Ask the CA to validate some of an order's challenges, and wait for the results."""
        for challenge in ready:
            if challenge.proof.challenge_type is ChallengeType.DNS_PERSIST:
                # Send an empty object, because the DNS record alone validates the domain.
                response = challenges.DNS01Response(key_authorization="")
            else:
                response = challenge.body.response(self._key)
            acme_client.answer_challenge(challenge.body, response)
        body = order.body.update(authorizations=[challenge.authorization for challenge in ready])
        acme_client.poll_authorizations(order.update(body=body), deadline)

    def _open(self) -> client.ClientV2:
        """Return the ACME client, registering the account first if necessary."""
        if self._client is None:
            # A newAccount request carries the public key, not the account URL (RFC 8555 7.3).
            self._network.account = None
            directory = client.ClientV2.get_directory(self._directory, self._network)
            acme_client = client.ClientV2(directory, self._network)
            binding = None
            if self._external is not None:
                binding = messages.ExternalAccountBinding.from_data(
                    self._key.public_key(),
                    self._external.key_id,
                    self._external.hmac_key,
                    directory,
                )
            registration = messages.NewRegistration.from_data(
                terms_of_service_agreed=True, external_account_binding=binding
            )
            if self._contact is not None:
                registration = registration.update(contact=(self._contact,))
            try:
                account = acme_client.new_account(registration)
            except errors.ConflictError as existing:
                account = messages.RegistrationResource(
                    body=messages.Registration(), uri=existing.location
                )
                self._network.account = account
            caa_identities = directory.meta.caa_identities or ()
            self._client = acme_client
            self.info = AccountInfo(tuple(caa_identities), account.uri)
        return self._client

    def _challenges(
        self, order: messages.OrderResource, challenge_types: Sequence[ChallengeType]
    ) -> list[_Challenge]:
        """Return the challenges to answer, skipping names that are already authorized."""
        pending = []
        for authorization in order.authorizations:
            if authorization.body.status == messages.STATUS_VALID:
                continue
            domain = authorization.body.identifier.value
            # Index by type name, because `acme` has no class for some challenge types.
            offered = {
                candidate.chall.to_partial_json()["type"]: candidate
                for candidate in authorization.body.challenges
            }
            challenge_type = next(
                (challenge_type for challenge_type in challenge_types if challenge_type in offered),
                None,
            )
            if challenge_type is None:
                raise errors.ClientError(
                    f"{domain}: the CA does not offer the {challenge_types[0]} challenge"
                )
            challenge = offered[challenge_type]
            chall, token, answer = challenge.chall, "", ""
            if isinstance(chall, challenges.KeyAuthorizationChallenge):
                token = chall.encode("token")
                answer = chall.key_authorization(self._key)
            if isinstance(chall, challenges.DNS01):
                answer = chall.validation(self._key)
            proof = ChallengeProof(domain, challenge_type, token, answer)
            pending.append(_Challenge(authorization.uri, challenge, proof))
        return pending

    def _record_response(self, response: Any, *_: object, **__: object) -> None:
        wait = retry_seconds(response.headers.get("Retry-After", ""), time.time())
        self._last = _ResponseInfo(response.status_code, wait)
        if response.status_code >= 400:
            self._last.detail = f"the CA responded with status {response.status_code}"
            # A proxy in front of the CA may have sent an error in a different format.
            with contextlib.suppress(ValueError, LookupError, TypeError, AttributeError):
                self._last.read_problem(response.json())

    def _failure(self, step: Step, error: Exception, *, replaces: bool = False) -> OrderFailed:
        """Convert an `acme` exception, adding the status and Retry-After that it lacks."""
        last = self._last
        if isinstance(error, errors.ValidationError):
            last = _ResponseInfo(200, detail="the CA rejected the challenge without a reason")
            for authorization in error.failed_authzrs:
                for challenge in authorization.body.challenges:
                    if challenge.error is not None:
                        last.read_problem(challenge.error.to_json())
        elif isinstance(error, errors.IssuanceError):
            last = _ResponseInfo(200)
            last.read_problem(error.error.to_json())
        elif isinstance(error, errors.TimeoutError):
            last = _ResponseInfo(
                200, detail=f"the CA did not complete the order within {ORDER_TIMEOUT}"
            )
        elif isinstance(error, OSError):
            last = _ResponseInfo(detail=f"the CA cannot be reached ({_network_cause(error)})")
        if last.status >= 400:
            # The cached directory or account may be stale, so register again next time.
            self._client = None
        outcome = decide_retry(
            step, last.status, last.error_type, last.retry_after, replaces=replaces
        )
        about_account = outcome.action is NextAction.OPERATOR or (
            step is Step.ACCOUNT and outcome.action is not NextAction.PAUSE_ALL
        )
        detail = last.detail or str(error)
        if last.status >= 400 and last.error_type == "unauthorized":
            # A failed challenge has the same type, but there the cause is the domain.
            detail = f"the CA refused the request: {detail}"
        return OrderFailed(detail, outcome, about_account=about_account)


def _network_cause(error: BaseException) -> str:
    """Describe the system error that `requests` has wrapped, without any URL."""
    while error.__context__ is not None and not getattr(error, "strerror", None):
        error = error.__context__
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"its certificate is not trusted: {error.verify_message}; see acme.tls_ca"
    return getattr(error, "strerror", None) or type(error).__name__


class _Network(client.ClientNetwork):
    """Extends the `acme` transport with more badNonce retries and `replaces` (RFC 9773 5)."""

    replaces = ""

    def post(self, url: str, obj: Any, *args: Any, **kwargs: Any) -> Any:
        if isinstance(obj, messages.NewOrder) and self.replaces:
            obj = _ReplacementOrder(obj.to_json() | {"replaces": self.replaces})
        for _ in range(MAX_NONCE_RETRIES // 2):
            try:
                return super().post(url, obj, *args, **kwargs)
            except messages.Error as error:
                if error.code != "badNonce":
                    raise
        return super().post(url, obj, *args, **kwargs)


@dataclass(frozen=True, slots=True)
class _ReplacementOrder:
    """An order payload with a `replaces` field, in a form that `acme` can serialize."""

    payload: dict[str, Any]

    def json_dumps(self, **_: object) -> str:
        return json.dumps(self.payload)


def new_account_key() -> bytes:
    """Generate an account key in PEM format."""
    return key_to_pem(ec.generate_private_key(ec.SECP256R1()))


def _generate_csr(names: Sequence[str]) -> tuple[bytes, bytes]:
    """Generate a private key and a certificate signing request, both in PEM format."""
    key = ec.generate_private_key(ec.SECP256R1())
    alt_names = x509.SubjectAlternativeName([x509.DNSName(name) for name in names])
    builder = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([]))
    request = builder.add_extension(alt_names, critical=False).sign(key, SHA256())
    return key_to_pem(key), request.public_bytes(serialization.Encoding.PEM)
