"""An ACME account and its certificate orders (RFC 8555).

Every call blocks, so run it in a thread. Concurrent calls use separate connections, so a slow
validation does not delay other orders.
"""

import contextlib
import json
import threading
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

from smartgw_certs.admission import Way
from smartgw_certs.local import pem_of
from smartgw_certs.schedule import (
    DAY,
    HOUR,
    MINUTE,
    MOST_AGAIN,
    Consequence,
    Period,
    Step,
    Then,
    consequence,
)

LONGEST: Final = timedelta(minutes=10)
"""How long an order may take before it is abandoned."""
_NETWORK_SECONDS: Final = 30
_ASK_AGAIN: Final = 6 * HOUR
_SHOWN: Final = 300
_FAULTS = (errors.Error, JoseError, OSError, ValueError, KeyError)


@dataclass(frozen=True, slots=True)
class ChallengeProof:
    """The response that the CA expects to find when it validates a challenge.

    Attributes:
        domain: The domain, without a leading `*.`.
        answer: The body at `/.well-known/acme-challenge/<token>`, or the TXT record value.
    """

    domain: str
    way: Way
    token: str
    answer: str


@dataclass(frozen=True, slots=True)
class AuthorityFacts:
    """Information about the CA and our account with it.

    Attributes:
        caa_identities: The names that identify the CA in CAA records. May be empty.
        account: The account URL.
    """

    signs_as: tuple[str, ...]
    account: str


@dataclass(frozen=True, slots=True)
class ExternalAccount:
    """External account binding (EAB) credentials. The key is base64url-encoded."""

    key_id: str
    hmac_key: str = field(repr=False)


@dataclass(frozen=True, slots=True)
class OrderWanted:
    """The parameters of a certificate order.

    Attributes:
        challenge_types: In order of preference. The first type that the CA offers is used.
        profile: The certificate profile to request, if the CA offers it.
        replaces: The ID of the certificate that this order renews.
    """

    names: Sequence[str]
    ways: Sequence[Way]
    profile: str = ""
    replaces: str = ""


class OrderFailed(Exception):
    """An ACME request failed. The message includes the reason that the CA gave."""

    def __init__(self, detail: str, consequence: Consequence) -> None:
        super().__init__(detail)
        self.consequence = consequence


@dataclass(slots=True)
class _Answer:
    """The status, Retry-After value and error type of the CA's last response."""

    status: int = 0
    retry_after: int = 0
    kind: str = ""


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
        self.facts: AuthorityFacts | None = None
        self._connect = partial(_Connection, directory, key, ca_file, external, contact)
        self._idle = [self._connect()]
        self._registering = threading.Lock()

    def ask(self) -> AuthorityFacts:
        """Register the account on first use and return its details. Raises OrderFailed."""
        # Concurrent first requests could create two accounts for one key.
        with self._registering:
            if self.facts is None:
                with self._connection() as connection:
                    self.facts = connection.register()
            return self.facts

    def update_contact(self) -> bool:
        """Replace the contact address of an existing account if it differs (RFC 8555 7.3.2).

        This is separate from ordering, so that a rejected address never blocks a renewal.

        Returns:
            Whether an update was sent. Without a `contact`, the account is left unchanged.

        Raises:
            OrderFailed: the CA is unavailable or rejected the address.
        """
        if self.contact is None:
            return False
        self.ask()
        with self._connection() as connection:
            return connection.update_contact()

    def order(
        self, wanted: OrderWanted, prove: Callable[[Sequence[ChallengeProof]], None]
    ) -> tuple[bytes, bytes]:
        """Order a certificate and return it with its new private key, both in PEM format.

        `prove` must publish the challenge responses and block until they are visible everywhere.
        Its exceptions propagate to the caller.

        Raises:
            OrderFailed: The CA is unavailable or rejected the order.
        """
        self.ask()
        with self._connection() as connection:
            try:
                return connection.order(wanted, prove)
            except OrderFailed as failed:
                if failed.consequence.then is not Then.WITHOUT_REPLACES:
                    raise
            return connection.order(replace(wanted, replaces=""), prove)

    def renewal_window(self, id: str) -> tuple[Period | None, int]:
        """Fetch the CA's suggested renewal window for a certificate (RFC 9773).

        Returns:
            The window (None if the CA does not support this) and the seconds until the next poll.

        Raises:
            OrderFailed: The request failed.
        """
        self.ask()
        with self._connection() as connection:
            return connection.renewal_window(id)

    @contextlib.contextmanager
    def _connection(self) -> Iterator["_Connection"]:
        """Borrow a connection that no other thread is using."""
        try:
            connection = self._idle.pop()
        except IndexError:
            connection = self._connect()
        try:
            yield connection
        finally:
            # The connection may have registered again after an error.
            self.facts = connection.facts or self.facts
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
        self.facts: AuthorityFacts | None = None
        self._directory = directory
        private = serialization.load_pem_private_key(key, None)
        assert isinstance(private, ec.EllipticCurvePrivateKey)
        self._key = JWKEC(key=private)
        self._last = _Answer()
        self._network = _Network(
            self._key,
            alg=ES256,
            verify_ssl=True if ca_file is None else str(ca_file),  # type: ignore[arg-type]
            user_agent="smart-gateway",
            timeout=_NETWORK_SECONDS,
        )
        self._network.session.hooks["response"].append(self._heard)
        self._client: client.ClientV2 | None = None

    def register(self) -> AuthorityFacts:
        try:
            self._open()
        except _FAULTS as error:
            raise self._failure(Step.ACCOUNT, error) from None
        assert self.facts is not None
        return self.facts

    def update_contact(self) -> bool:
        try:
            authority = self._open()
            assert self.facts is not None
            known = messages.RegistrationResource(
                body=messages.Registration(), uri=self.facts.account
            )
            if authority.query_registration(known).body.contact == (self._contact,):
                return False
            authority.update_registration(known, messages.Registration(contact=(self._contact,)))
        except _FAULTS as error:
            # `acme` forgets the account during a lookup, so this connection must register again.
            self._client = None
            raise self._failure(Step.ACCOUNT, error) from None
        return True

    def renewal_window(self, id: str) -> tuple[Period | None, int]:
        try:
            authority = self._open()
            if "renewalInfo" not in authority.directory.to_partial_json():
                return None, DAY
            url = f"{authority.directory['renewalInfo']}/{id}"
            answer = self._network.get(url, content_type="application/json")
            window = messages.RenewalInfo.from_json(answer.json()).suggested_window
        except _FAULTS as error:
            raise self._failure(Step.ACCOUNT, error) from None
        again = self._last.retry_after or _ASK_AGAIN
        span = Period(int(window.start.timestamp()), int(window.end.timestamp()))
        return span, min(DAY, max(MINUTE, again))

    def order(
        self, wanted: OrderWanted, prove: Callable[[Sequence[ChallengeProof]], None]
    ) -> tuple[bytes, bytes]:
        deadline = datetime.now() + LONGEST
        key, request = _request(wanted.names)
        step, replaces = Step.ACCOUNT, False
        try:
            authority = self._open()
            replaces = bool(wanted.replaces) and (
                "renewalInfo" in authority.directory.to_partial_json()
            )
            offered = authority.directory.meta.profiles or {}
            step = Step.ORDER
            self._network.replaces = wanted.replaces if replaces else ""
            profile = wanted.profile if wanted.profile in offered else None
            order = authority.new_order(request, profile=profile)
            step = Step.CHALLENGE
            asked = self._challenges(order, wanted.ways)
        except _FAULTS as error:
            raise self._failure(step, error, replaces=replaces) from None
        prove([proof for _, proof in asked if proof.way is not Way.DNS_PERSIST])
        try:
            for challenge, proof in asked:
                if proof.way is Way.DNS_PERSIST:
                    # Send an empty object, because the DNS record alone validates the domain.
                    response = challenges.DNS01Response(key_authorization="")
                else:
                    response = challenge.response(self._key)
                authority.answer_challenge(challenge, response)
            order = authority.poll_authorizations(order, deadline)
            step = Step.FINALIZE
            order = authority.finalize_order(order, deadline)
        except _FAULTS as error:
            raise self._failure(step, error) from None
        return order.fullchain_pem.encode(), key

    def _open(self) -> client.ClientV2:
        """Return the ACME client, registering the account first if necessary."""
        if self._client is None:
            # A newAccount request carries the public key, not the account URL (RFC 8555 7.3).
            self._network.account = None
            directory = client.ClientV2.get_directory(self._directory, self._network)
            authority = client.ClientV2(directory, self._network)
            binding = None
            if self._external is not None:
                binding = messages.ExternalAccountBinding.from_data(
                    self._key.public_key(),
                    self._external.key_id,
                    self._external.hmac_key,
                    directory,
                )
            wanted = messages.NewRegistration.from_data(
                terms_of_service_agreed=True, external_account_binding=binding
            )
            if self._contact is not None:
                wanted = wanted.update(contact=(self._contact,))
            try:
                found = authority.new_account(wanted)
            except errors.ConflictError as known:
                found = messages.RegistrationResource(
                    body=messages.Registration(), uri=known.location
                )
                self._network.account = found
            signs_as = directory.meta.caa_identities or ()
            self._client = authority
            self.facts = AuthorityFacts(tuple(signs_as), found.uri)
        return self._client

    def _challenges(
        self, order: messages.OrderResource, ways: Sequence[Way]
    ) -> list[tuple[messages.ChallengeBody, ChallengeProof]]:
        """Return the challenges to answer, skipping names that are already authorized."""
        found = []
        for authorization in order.authorizations:
            if authorization.body.status == messages.STATUS_VALID:
                continue
            domain = authorization.body.identifier.value
            # Index by type name, because `acme` has no class for some challenge types.
            offered = {
                one.chall.to_partial_json()["type"]: one for one in authorization.body.challenges
            }
            way = next((way for way in ways if way in offered), None)
            if way is None:
                raise errors.ClientError(f"{domain}: the CA does not offer the {ways[0]} challenge")
            challenge = offered[way]
            chall, token, answer = challenge.chall, "", ""
            if isinstance(chall, challenges.KeyAuthorizationChallenge):
                token = chall.encode("token")
                answer = chall.key_authorization(self._key)
            if isinstance(chall, challenges.DNS01):
                answer = chall.validation(self._key)
            found.append((challenge, ChallengeProof(domain, way, token, answer)))
        return found

    def _heard(self, response: Any, *_: object, **__: object) -> None:
        after = response.headers.get("Retry-After", "")
        self._last = _Answer(response.status_code, int(after) if after.isdecimal() else 0)
        if response.status_code >= 400:
            # A proxy in front of the CA may have sent an error in a different format.
            with contextlib.suppress(ValueError, AttributeError):
                self._last.kind = str(response.json().get("type", "")).rpartition(":")[2]

    def _failure(self, step: Step, error: Exception, *, replaces: bool = False) -> OrderFailed:
        """Convert an `acme` exception, adding the status and Retry-After that it lacks."""
        last, detail = self._last, str(error)
        if isinstance(error, errors.ValidationError):
            found = (one for one in error.failed_authzrs for one in one.body.challenges)
            problem = next(one.error for one in found if one.error is not None)
            last = _Answer(200, kind=problem.code or "")
            detail = f"{problem.code}: {problem.detail}"
        elif isinstance(error, errors.IssuanceError):
            last, detail = _Answer(200, kind=error.error.code or ""), str(error.error.detail)
        elif isinstance(error, errors.TimeoutError):
            last, detail = _Answer(200), f"the CA did not complete the order within {LONGEST}"
        elif isinstance(error, messages.Error):
            detail = f"{error.code}: {error.detail}"
        elif isinstance(error, OSError):
            last, detail = _Answer(), f"the CA cannot be reached ({type(error).__name__})"
        if last.status >= 400:
            # The cached directory or account may be stale, so register again next time.
            self._client = None
        detail = detail[:_SHOWN].encode("ascii", "backslashreplace").decode()
        follows = consequence(step, last.status, last.kind, last.retry_after, replaces=replaces)
        return OrderFailed(detail, follows)


class _Network(client.ClientNetwork):
    """Extends the `acme` transport with more badNonce retries and `replaces` (RFC 9773 5)."""

    replaces = ""

    def post(self, url: str, obj: Any, *args: Any, **kwargs: Any) -> Any:
        if isinstance(obj, messages.NewOrder) and self.replaces:
            obj = _Replacing(obj.to_json() | {"replaces": self.replaces})
        for _ in range(MOST_AGAIN // 2):
            try:
                return super().post(url, obj, *args, **kwargs)
            except messages.Error as error:
                if error.code != "badNonce":
                    raise
        return super().post(url, obj, *args, **kwargs)


@dataclass(frozen=True, slots=True)
class _Replacing:
    """An order payload with a `replaces` field, in a form that `acme` can serialize."""

    members: dict[str, Any]

    def json_dumps(self, **_: object) -> str:
        return json.dumps(self.members)


def new_account_key() -> bytes:
    """Generate an account key in PEM format."""
    return pem_of(ec.generate_private_key(ec.SECP256R1()))


def _request(names: Sequence[str]) -> tuple[bytes, bytes]:
    """Generate a private key and a certificate signing request, both in PEM format."""
    key = ec.generate_private_key(ec.SECP256R1())
    wanted = x509.SubjectAlternativeName([x509.DNSName(name) for name in names])
    builder = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([]))
    request = builder.add_extension(wanted, critical=False).sign(key, SHA256())
    return pem_of(key), request.public_bytes(serialization.Encoding.PEM)
