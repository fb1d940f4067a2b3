"""Authenticates API callers by their token, never by their address.

Issuer keys are polled, and reloaded when a token refers to an unknown key. Rejections are counted
by reason. Tokens never appear in logs or metrics.

The operator token is stored in a file that only the gateway's user can read, so that `smartgw
status` and `smartgw gateways drain` work without an issuer. It is valid only on the internal
listener. The CLI sends the token only after the listener has proven that it already knows it.

A dashboard sign-in exchanges a one-time code for a token that is either read-only or has the
permissions of the code's creator. The token is not stored: every gateway with the same identity can
verify it, even after a restart. Signing out stores a record that ends it.
"""

import asyncio
import contextlib
import hmac
import json
import logging
import os
import re
import secrets
import ssl
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from hashlib import blake2b
from itertools import filterfalse
from pathlib import Path
from typing import Final

import aiohttp

from smartgw.base.http_client import fetch
from smartgw.base.jwks import MAX_JWKS_BYTES, NO_KEYS, InvalidKeySet, KeySet, parse_keys
from smartgw.base.permissions import ALL_PERMISSIONS, Permission, Permissions
from smartgw.client.operator_proof import FILE_NAME, proof
from smartgw.control.api.responses import ApiError
from smartgw.control.health.problems import ISSUER_DOWN
from smartgw.proxy.auth.jwt import (
    Caller,
    CredentialRefusal,
    Issuer,
    Role,
    extract_bearer_token,
    peek_claims,
    verify_token,
)
from smartgw.proxy.auth.verified_tokens import find_verified, trusted_issuer, verify_and_cache
from smartgw.settings.sections.auth import AuthConfig
from smartgw.settings.values import is_keys_url
from smartgw.telemetry.problem import Finding, Severity
from smartgw_hosts.files import write_atomic
from smartgw_hosts.protocol.identity import Identity, decode64, encode64
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger
from smartgw_hosts.protocol.strict_json import parse_object
from smartgw_hosts.resolver import CachingResolver
from smartgw_hosts.tasks import Tasks
from smartgw_hosts.verified_tls import verified_tls

_log = logging.getLogger(__name__)


class Operator:
    """The operator's token. `path` is its file, or None. `caller` identifies the operator."""

    caller = Caller(Role.SERVICE, "operator", "operator", "operator")

    def __init__(self) -> None:
        self.path: Path | None = None
        self._token = f"smartgw-operator-{secrets.token_urlsafe(32)}"
        self._log = RateLimitedLogger(600.0, _log)

    def write(self, folders: Sequence[Path], endpoint: str) -> None:
        """Write the token file to the first writable directory. Failures are only logged.

        `endpoint` is the address of the internal listener, which is stored with the token. The pid
        tells a supervisor which process is serving.
        """
        text = json.dumps({"endpoint": endpoint, "token": self._token, "pid": os.getpid()}) + "\n"
        for folder in folders:
            try:
                folder.mkdir(mode=0o700, exist_ok=True)
                write_atomic(folder / FILE_NAME, text, sync=False)
                self.path = folder / FILE_NAME
                return
            except OSError as error:
                message = f"{folder}: cannot write the operator token file ({error.strerror})"
                self._log(logging.WARNING, str(folder), message)

    def remove(self) -> None:
        """Remove the token file, unless a newer gateway process has replaced it.

        `path` remains set, so that the last 401 responses point commands to the newer token.
        """
        if (path := self.path) is not None:
            with contextlib.suppress(OSError, ValueError, LookupError, TypeError):
                if json.loads(path.read_text())["token"] == self._token:
                    path.unlink()

    def matches(self, headers: Sequence[str]) -> bool:
        """Return whether a request's Authorization headers contain the operator token."""
        expected = f"Bearer {self._token}".encode()
        actual = headers[0] if len(headers) == 1 else ""
        return hmac.compare_digest(actual.encode("utf-8", "surrogateescape"), expected)

    def proof(self, nonce: str, host: str, port: int) -> str | None:
        """Return the proof that this listener knows the token."""
        return proof(self._token, nonce, host, port)


CODE_SECONDS: Final = 120.0
TOKEN_SECONDS: Final = 12 * 3600.0
MAX_CODES: Final = 64
READ_ONLY_ISSUER: Final = "dashboard"
"""The issuer name of read-only dashboard sessions."""
_CONTEXT: Final = b"smartgw/dashboard/v1"
_DASHBOARD_TOKEN: Final = re.compile(
    r"Bearer (smartgw-dashboard-([0-9]{1,12})-([0-9a-f]{16})(?:\.([\w-]{1,8000}))?)-([0-9a-f]{64})",
    re.ASCII,
)


@dataclass(frozen=True, slots=True)
class LinkSession:
    """The session of a sign-in link. `started` is in Unix seconds."""

    id: str
    started: float


class DashboardSignIn:
    """Issues and verifies dashboard sign-in codes and tokens.

    Without an `identity`, tokens are valid only for the life of this process. Times are Unix
    seconds.

    Attributes:
        sign_out_checks: Each returns whether a session has been ended through any gateway.
    """

    def __init__(self, identity: Identity | None) -> None:
        # This context is never signed for any other purpose, so its signature can serve as a
        # secret.
        secret = secrets.token_bytes(32) if identity is None else identity.sign(_CONTEXT, b"")
        self._key = blake2b(secret, digest_size=32).digest()
        self._codes: dict[str, tuple[float, Caller | None]] = {}
        self.sign_out_checks: list[Callable[[LinkSession], bool]] = []

    def code(self, now: float, creator: Caller | None = None) -> str:
        """Return a new sign-in code, evicting the oldest code if there are too many.

        The session gets the permissions of `creator`, or is read-only if there is no creator.
        """
        if len(self._codes) >= MAX_CODES:
            del self._codes[next(iter(self._codes))]
        code = secrets.token_urlsafe(32)
        self._codes[code] = now + CODE_SECONDS, creator
        return code

    def token(self, code: str, now: float) -> str | None:
        """Exchange a code for a token. Return None if the code is unknown, used or expired."""
        end, creator = self._codes.pop(code, (0.0, None))
        if end <= now:
            return None
        text = f"smartgw-dashboard-{int(now + TOKEN_SECONDS)}-{secrets.token_hex(8)}"
        if creator is not None:
            claims = [
                creator.issuer,
                creator.subject,
                *sorted(ALL_PERMISSIONS - creator.permissions.granted),
            ]
            text += f".{encode64(json.dumps(claims).encode())}"
        return f"{text}-{self._proof(text)}"

    def caller(self, header: str, now: float) -> Caller | None:
        """Return the dashboard caller for this Authorization header, or None."""
        match = _DASHBOARD_TOKEN.fullmatch(header)
        if match is None or not hmac.compare_digest(self._proof(match[1]), match[5]):
            return None
        if int(match[2]) <= now or self._has_ended(_link_session(match)):
            return None
        reader = (READ_ONLY_ISSUER, match[3], *ALL_PERMISSIONS - {Permission.READ})
        claims = reader if match[4] is None else json.loads(decode64(match[4]))
        issuer, subject, *denied = claims
        permissions = Permissions(granted=ALL_PERMISSIONS.difference(denied, [Permission.ADMIN]))
        return Caller(Role.SERVICE, issuer, subject, subject, permissions=permissions)

    def session(self, header: str) -> LinkSession | None:
        """Return the session in an authenticated request's header, or None if it has no link's."""
        match = _DASHBOARD_TOKEN.fullmatch(header)
        return None if match is None else _link_session(match)

    def _has_ended(self, session: LinkSession) -> bool:
        return any(check(session) for check in self.sign_out_checks)

    def _proof(self, text: str) -> str:
        return hmac.new(self._key, text.encode(), "sha256").hexdigest()


def _link_session(token: re.Match[str]) -> LinkSession:
    return LinkSession(token[3], int(token[2]) - TOKEN_SECONDS)


URL_POLL_SECONDS = 300.0
RETRY_SECONDS = 15.0
"""The delay before retrying a failed fetch."""
MIN_RELOAD_SECONDS = 10.0
"""The minimum interval between reloads triggered by unknown key ids, which anyone can send."""
FETCH_SECONDS = 5.0

type Clock = Callable[[], float]


class IssuerKeys:
    """Holds an issuer's keys, from the settings or from a URL. Requires a running event loop.

    Attributes:
        source: The configured JWK set, URL and CA certificates.
        keys: The active keys, empty before the first successful load.
        content: The raw JWK set, or None before the first successful load.
        error: The error from the last load, or empty.
    """

    def __init__(
        self,
        name: str,
        jwks: str | None,
        url: str | None,
        *,
        tls_ca: str | None = None,
        clock: Clock = time.monotonic,
    ) -> None:
        self.name = name
        self.source = (jwks, url, tls_ca)
        self._tls = None if tls_ca is None else verified_tls(cadata=tls_ca)
        self.keys: KeySet = NO_KEYS
        self.content: bytes | None = None
        self.error = ""
        self._jwks = jwks
        self._url = url
        self._clock = clock
        self._resolver = CachingResolver()
        self._log = RateLimitedLogger(600.0, _log)
        self._last_read_at = float("-inf")
        self._read_task: asyncio.Task[None] | None = None
        self.tasks = Tasks()

    def start(self) -> None:
        """Load the configured keys, or start polling the URL."""
        if self._jwks is not None:
            self._apply(self._jwks.encode())
        else:
            self.tasks.supervise(self._poll, name="issuer key polls")

    async def renew(self) -> bool:
        """Reload the keys to find an unknown key id, unless they were reloaded recently.

        Concurrent callers share one reload. Return whether the keys were reloaded.
        """
        is_recent = self._clock() < self._last_read_at + MIN_RELOAD_SECONDS
        if self._read_task is None and (self._jwks is not None or is_recent):
            return False
        await self._share_read()
        return True

    async def _share_read(self) -> None:
        if self._read_task is None:
            self._read_task = self.tasks.once(self._read(), name="issuer keys")
        await asyncio.shield(self._read_task)

    async def _poll(self) -> None:
        while True:
            await self._share_read()
            await asyncio.sleep(RETRY_SECONDS if self.error else URL_POLL_SECONDS)

    async def _read(self) -> None:
        self._last_read_at = self._clock()
        try:
            url = self._url or await self._discover_jwks_url()
            if isinstance(url, KeyLoadFailure):
                self._apply(url)
            else:
                self._apply(await _fetch_document(url, self._resolver, self._tls))
        except Exception:
            self._apply(KeyLoadFailure("could not be read because of an internal error"))
            raise
        finally:
            self._read_task = None

    async def _discover_jwks_url(self) -> str | KeyLoadFailure:
        """Return the issuer's JWKS URL, using OpenID Connect Discovery."""
        discovery_url = f"{self.name.rstrip('/')}/.well-known/openid-configuration"
        document = await _fetch_document(discovery_url, self._resolver, self._tls)
        if isinstance(document, KeyLoadFailure):
            return document
        try:
            metadata = parse_object(document)
        except ValueError as error:
            return KeyLoadFailure(f"has an invalid discovery document: {error}")
        url = metadata.get("jwks_uri")
        if metadata.get("issuer") != self.name:
            return KeyLoadFailure(
                "reports a different issuer name; set `issuer` to exactly that name"
            )
        if not isinstance(url, str) or not is_keys_url(url):
            return KeyLoadFailure("has no https jwks_uri in its discovery document")
        return url

    def _apply(self, content: bytes | KeyLoadFailure) -> None:
        """Apply a newly loaded JWK set, or record why loading failed."""
        if isinstance(content, bytes):
            try:
                self.keys = parse_keys(content)
            except InvalidKeySet as error:
                content = KeyLoadFailure(str(error))
            else:
                self.error = ""
                self.content = content
                return
        self.error = f"keys of {self.name}: {self._url or self.name} {content}"
        consequence = (
            "no keys are available" if self.content is None else "still using the previous keys"
        )
        self._log(logging.ERROR, "keys", f"{self.error}; {consequence}")


class KeyLoadFailure(str):
    """The reason why a key set could not be loaded."""

    __slots__ = ()


async def _fetch_document(
    url: str, resolver: CachingResolver, tls: ssl.SSLContext | None
) -> bytes | KeyLoadFailure:
    try:
        status, content, _ = await fetch(url, resolver, MAX_JWKS_BYTES, FETCH_SECONDS, tls)
    except TimeoutError:
        return KeyLoadFailure(f"did not respond within {FETCH_SECONDS:g} s")
    except (aiohttp.ClientError, OSError, ValueError) as error:
        return KeyLoadFailure(f"cannot be fetched ({type(error).__name__})")
    return content if status == 200 else KeyLoadFailure(f"responded with status {status}")


API_TOKEN_ISSUER: Final = "api-token"
SESSION_ISSUER: Final = "oidc-session"
STORED_ISSUERS: Final = frozenset((API_TOKEN_ISSUER, SESSION_ISSUER))
"""The issuer names of the credentials that are in the shared state, and can be revoked."""
API_TOKEN_PREFIX: Final = "sgw_servicetoken_"
"""Shaped like the start of an API key, so that the proxy also hides tokens from apps and logs."""
_API_TOKEN: Final = re.compile(rf"(?i:bearer) ({API_TOKEN_PREFIX}[\w.-]{{1,200}})", re.ASCII)

RENEWAL_SECONDS = 2.0
"""The maximum time that a request with an unknown key id waits for a reload."""


class Credentials:
    """Authenticates API requests. Create it in the event loop, and call `start` and `stop`.

    `operator` holds the operator token, which is accepted as a service on the internal listener.
    `identity` returns the key that signs dashboard tokens, or None. `refused` counts rejections by
    reason. `verify_api_token` and `is_tenant_deleted` consult the shared state. `stale_since`
    returns the Unix time since which that is too stale to admit anyone but the operator, or None.
    """

    def __init__(
        self,
        auth: AuthConfig,
        operator: Operator,
        identity: Callable[[], Identity | None] = lambda: None,
        *,
        verify_api_token: Callable[[str], Caller | CredentialRefusal] = lambda _: (
            CredentialRefusal.UNKNOWN_KEY
        ),
        is_tenant_deleted: Callable[[str], bool] = lambda _: False,
        stale_since: Callable[[], float | None] = lambda: None,
    ) -> None:
        self._stale_since = stale_since
        self.operator = operator
        self.verify_api_token = verify_api_token
        self.is_tenant_deleted = is_tenant_deleted
        self._identity = identity
        self.refused: Counter[CredentialRefusal] = Counter(
            {reason: 0 for reason in CredentialRefusal}
        )
        self._log = RateLimitedLogger(60.0, _log)
        self.auth = auth
        self._sources: dict[str, IssuerKeys] = {}
        self._issuers: dict[str, Issuer] = {}
        self._tasks = Tasks()
        self._started = False

    def start(self) -> None:
        """Load the issuers' keys and start polling for changes."""
        self._started = True
        self._sync_sources()

    def configure(self, auth: AuthConfig) -> None:
        """Update the issuers. Unchanged issuers keep their keys."""
        self.auth = auth
        if self._started:
            for source in self._sync_sources():
                self._tasks.once(source.tasks.stop(), name="issuer removal")

    async def stop(self) -> None:
        """Stop polling for keys."""
        await asyncio.gather(*(source.tasks.stop() for source in self._sources.values()))
        await self._tasks.stop()

    def findings(self) -> Iterator[Finding]:
        """Yield a finding if any issuer's keys cannot be loaded."""
        failing = [source for source in self._sources.values() if source.error]
        if not failing:
            return
        severity = Severity.WARNING
        effect = (
            "Tokens signed with known keys are still accepted, but tokens signed with newer keys "
            "are rejected."
        )
        if keyless := [source.name for source in failing if source.content is None]:
            severity = Severity.CRITICAL
            effect = (
                f"No keys are available for {', '.join(keyless)}, so all of its tokens are "
                "rejected."
            )
        facts = {"why": "; ".join(source.error for source in failing), "effect": effect}
        yield Finding(ISSUER_DOWN, facts, severity=severity)

    @cached_property
    def page(self) -> DashboardSignIn:
        """The dashboard's sign-in service."""
        return DashboardSignIn(self._identity())

    def dashboard_caller(self, headers: Sequence[str]) -> Caller | None:
        """Return the caller for a dashboard token, or None for any other credential."""
        if len(headers) != 1 or not headers[0].startswith("Bearer smartgw-dashboard-"):
            return None
        caller = self.page.caller(headers[0], time.time())
        since = self._stale_since()
        # Since then, only the operator has been able to get a sign-in link here.
        session = None if caller is None else self.page.session(headers[0])
        if session is not None and since is not None and session.started < int(since):
            self.refuse_if_stale()
        return caller

    @property
    def is_stale(self) -> bool:
        """Whether any credential may have been revoked without this gateway knowing."""
        return self._stale_since() is not None

    def refuse_if_stale(self) -> None:
        """Raise ApiError if `is_stale`."""
        if self.is_stale:
            raise ApiError(
                503,
                "state_stale",
                "this gateway's copy of the shared state is too stale to check tokens; use "
                "another gateway, or run the command on its machine with --context local",
            )

    async def service(
        self,
        headers: Sequence[str],
        *,
        internal: bool,
        before_reload: Callable[[], None] = lambda: None,
    ) -> Caller | None:
        """Return the calling service, or None for any other caller.

        Args:
            headers: The request's Authorization header values.
            internal: Whether the request arrived on the internal listener.
            before_reload: See `caller`.
        """
        if internal and self.operator.matches(headers):
            return self.operator.caller
        caller = await self.caller(headers, before_reload=before_reload)
        if caller is not None and caller.role is not Role.SERVICE:
            self._refuse(CredentialRefusal.NOT_A_SERVICE, caller.issuer)
            return None
        return caller

    async def caller(
        self, headers: Sequence[str], *, before_reload: Callable[[], None] = lambda: None
    ) -> Caller | None:
        """Return the calling service or session, or None.

        Args:
            before_reload: Called before waiting for an issuer's keys, which anyone can cause with
                an unknown key id. It may raise an error to reject the request.

        Raises:
            ApiError: See `refuse_if_stale`.
        """
        verdict = self._api_token_verdict(headers)
        if isinstance(verdict, CredentialRefusal):
            self._refuse(verdict, API_TOKEN_ISSUER)
            return None
        if verdict is not None:
            self.refuse_if_stale()
            return verdict
        token = extract_bearer_token(headers)
        verdict = self._verify(token)
        # `CredentialRefusal` is also a string, so check for it explicitly.
        may_be_new = verdict is CredentialRefusal.UNKNOWN_KEY and not isinstance(
            token, CredentialRefusal
        )
        if may_be_new:
            before_reload()
            if await self._renew(token):
                verdict = self._verify(token)
        if isinstance(verdict, Caller):
            self.refuse_if_stale()
            return verdict
        claims = token if isinstance(token, CredentialRefusal) else peek_claims(token)
        issuer = "" if isinstance(claims, CredentialRefusal) else claims.issuer
        self._refuse(verdict, issuer if issuer in self._sources else "")
        return None

    def identify(self, headers: Sequence[str]) -> Caller | None:
        """Identify the caller of a public operation, or return None.

        This never reloads keys and does not count rejections.
        """
        verdict = self._api_token_verdict(headers) or self._verify(extract_bearer_token(headers))
        return verdict if isinstance(verdict, Caller) else None

    async def issuer_keys(self, issuer: str, kid: str | None) -> tuple[bytes | None, bool]:
        """Implement `smartgw.proxy.auth.token_cache.IssuerSource`."""
        source = self._sources.get(issuer)
        if source is None:
            return None, False
        if source.content is None or (kid is not None and source.keys.find(kid) is None):
            await source.renew()
        return source.content, source.content is not None and not source.error

    def _api_token_verdict(self, headers: Sequence[str]) -> Caller | CredentialRefusal | None:
        """Verify an API token. Return None for any other kind of credential."""
        match = _API_TOKEN.fullmatch(headers[0]) if len(headers) == 1 else None
        return None if match is None else self.verify_api_token(match[1])

    def _verify(self, token: str | CredentialRefusal) -> Caller | CredentialRefusal:
        verdict = self._token_caller(token)
        if isinstance(verdict, Caller) and verdict.role is Role.CALLER:
            return CredentialRefusal.ROLE_NOT_GRANTED  # This role may only call apps.
        if isinstance(verdict, Caller) and verdict.permissions.tenants:
            tenants = frozenset(filterfalse(self.is_tenant_deleted, verdict.permissions.tenants))
            if not tenants:
                return CredentialRefusal.DELETED_TENANT
            return replace(verdict, permissions=replace(verdict.permissions, tenants=tenants))
        return verdict

    def _token_caller(self, token: str | CredentialRefusal) -> Caller | CredentialRefusal:
        """Return who a JWT identifies. Its signature is checked only if it is not in the cache."""
        issuers, skew = self._issuers, self.auth.max_clock_skew
        for name, issuer in issuers.items():
            if (keys := self._sources[name].keys) is not issuer.keys:
                issuers[name] = replace(issuer, keys=keys)
        if isinstance(token, CredentialRefusal):
            return verify_token(token, issuers, now=time.time(), skew=skew)
        cached = find_verified(token.encode(), issuers, skew)
        if cached is not None and time.time() < cached.caller.ends:
            return cached.caller
        verdict = verify_and_cache(token, issuers, skew)
        return verdict if isinstance(verdict, CredentialRefusal) else verdict.caller

    async def _renew(self, token: str) -> bool:
        claims = peek_claims(token)
        if isinstance(claims, CredentialRefusal):
            return False
        try:
            async with asyncio.timeout(RENEWAL_SECONDS):
                return await self._sources[claims.issuer].renew()
        except TimeoutError:
            return False

    def _refuse(self, reason: CredentialRefusal, issuer: str) -> None:
        self.refused[reason] += 1
        from_issuer = f" from {issuer}" if issuer else ""
        text = f"API: rejected a credential{from_issuer}: {reason.value}"
        # A request without credentials is usually a person with curl, not an attack.
        level = logging.INFO if reason is CredentialRefusal.MISSING else logging.WARNING
        self._log(level, f"{reason} {issuer}", text)

    def _sync_sources(self) -> list[IssuerKeys]:
        """Start key loaders for the configured issuers, and return the loaders to stop."""
        before, self._sources = self._sources, {}
        for config in self.auth.issuer:
            source = before.pop(config.issuer, None)
            if source is None or source.source != (config.jwks, config.jwks_url, config.tls_ca):
                if source is not None:
                    before[config.issuer] = source
                source = IssuerKeys(
                    config.issuer, config.jwks, config.jwks_url, tls_ca=config.tls_ca
                )
                source.start()
            self._sources[config.issuer] = source
        self._issuers = {
            config.issuer: trusted_issuer(config, NO_KEYS) for config in self.auth.issuer
        }
        return list(before.values())
