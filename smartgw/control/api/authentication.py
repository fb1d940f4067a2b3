"""Authenticates API callers by their token, never by their address (contract 10.1, 10.2).

Issuer keys are polled, and reloaded when a token refers to an unknown key. Rejections are counted
by reason. Tokens never appear in logs or metrics.

The operator token is stored in a file that only the gateway's user can read, so that `smartgw
status` and `smartgw drain` work without an issuer. It is valid only on the internal listener, which
proves that it knows the token before the command sends it.

A dashboard sign-in exchanges a one-time code for a token (17.18, 17.19) that is read-only or has
its creator's permissions. The token is not stored: every gateway with the same identity can verify
it, even after a restart.
"""

import asyncio
import contextlib
import hmac
import json
import logging
import re
import secrets
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property
from hashlib import blake2b
from pathlib import Path
from typing import Final

import aiohttp

from smartgw.base.http_client import fetch
from smartgw.base.jwks import MAX_JWKS_BYTES, NO_KEYS, KeySet, KeysRefused, parse_keys
from smartgw.base.os.scratch import write_private
from smartgw.base.rights import EVERY_RIGHT, Right, ServiceRights
from smartgw.base.settings.core import AuthConfig
from smartgw.base.settings.values import is_keys_url
from smartgw.base.telemetry.problem import PartFault, Severity
from smartgw.cli.operator_proof import FILE_NAME, proof
from smartgw.control.health.problems import ISSUER_DOWN
from smartgw.proxy.auth.jwt import Caller, Issuer, Refusal, Role, bearer, claimed, judge
from smartgw_hosts.file_watch import FileWatch
from smartgw_hosts.keyfile import open_at_once
from smartgw_hosts.protocol.identity import Identity, decode64, encode64
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger
from smartgw_hosts.protocol.strict_json import parse_object
from smartgw_hosts.resolver import CachingResolver
from smartgw_hosts.tasks import end

_log = logging.getLogger(__name__)


class Operator:
    """The operator's token. `path` is its file, or None. `caller` identifies the operator."""

    caller = Caller(Role.SERVICE, "operator", "operator", "operator")

    def __init__(self) -> None:
        self.path: Path | None = None
        self._token = f"smartgw-operator-{secrets.token_urlsafe(32)}"

    def write(self, folders: Sequence[Path], endpoint: str) -> None:
        """Write the token file to the first writable directory. Failures are only logged.

        `endpoint` is the address of the internal listener, which is stored with the token.
        """
        text = json.dumps({"endpoint": endpoint, "token": self._token}) + "\n"
        for folder in folders:
            try:
                folder.mkdir(mode=0o700, exist_ok=True)
                write_private(folder / FILE_NAME, text)
                self.path = folder / FILE_NAME
                return
            except OSError as error:
                _log.warning(
                    "%s: cannot write the operator token file (%s)", folder, error.strerror
                )

    def remove(self) -> None:
        """Remove the token file, unless a newer gateway process has replaced it."""
        path, self.path = self.path, None
        if path is not None:
            with contextlib.suppress(OSError, ValueError, LookupError, TypeError):
                if json.loads(path.read_text())["token"] == self._token:
                    path.unlink()

    def holds(self, fields: Sequence[str]) -> bool:
        """Return whether a request's Authorization headers contain the operator token."""
        wanted = f"Bearer {self._token}".encode()
        given = fields[0] if len(fields) == 1 else ""
        return hmac.compare_digest(given.encode("utf-8", "surrogateescape"), wanted)

    def proof(self, nonce: str, host: str, port: int) -> str | None:
        """Return the proof that this listener knows the token."""
        return proof(self._token, nonce, host, port)


CODE_SECONDS: Final = 120.0
TOKEN_SECONDS: Final = 12 * 3600.0
MAX_CODES: Final = 64
READER: Final = "page"
"""The issuer name of read-only dashboard sessions."""
_CONTEXT: Final = b"smartgw/dashboard/v1"
_FIELD: Final = re.compile(
    r"Bearer (smartgw-page-([0-9]{1,12})-([0-9a-f]{16})(?:\.([\w-]{1,8000}))?)-([0-9a-f]{64})",
    re.ASCII,
)


class PageSignIn:
    """Issues and verifies dashboard sign-in codes and tokens.

    Without an `identity`, tokens are valid only for the life of this process. Times are Unix
    seconds.
    """

    def __init__(self, identity: Identity | None) -> None:
        # This context is never signed for any other purpose, so its signature can serve as a
        # secret.
        secret = secrets.token_bytes(32) if identity is None else identity.sign(_CONTEXT, b"")
        self._key = blake2b(secret, digest_size=32).digest()
        self._codes: dict[str, tuple[float, Caller | None]] = {}

    def code(self, now: float, maker: Caller | None = None) -> str:
        """Return a new sign-in code, evicting the oldest code if there are too many.

        The session gets the permissions of `creator`, or is read-only if there is no creator.
        """
        if len(self._codes) >= MAX_CODES:
            del self._codes[next(iter(self._codes))]
        code = secrets.token_urlsafe(32)
        self._codes[code] = now + CODE_SECONDS, maker
        return code

    def token(self, code: str, now: float) -> str | None:
        """Exchange a code for a token. Return None if the code is unknown, used or expired."""
        end, maker = self._codes.pop(code, (0.0, None))
        if end <= now:
            return None
        text = f"smartgw-page-{int(now + TOKEN_SECONDS)}-{secrets.token_hex(8)}"
        if maker is not None:
            named = [maker.issuer, maker.subject, *sorted(EVERY_RIGHT - maker.rights.may)]
            text += f".{encode64(json.dumps(named).encode())}"
        return f"{text}-{self._proof(text)}"

    def caller(self, field: str, now: float) -> Caller | None:
        """Return the dashboard caller for this Authorization header, or None."""
        found = _FIELD.fullmatch(field)
        if found is None or not hmac.compare_digest(self._proof(found[1]), found[5]):
            return None
        if int(found[2]) <= now:
            return None
        reader = (READER, found[3], *EVERY_RIGHT - {Right.READ})
        named = reader if found[4] is None else json.loads(decode64(found[4]))
        issuer, subject, *denied = named
        rights = ServiceRights(may=EVERY_RIGHT.difference(denied))
        return Caller(Role.SERVICE, issuer, subject, subject, rights=rights)

    def _proof(self, text: str) -> str:
        return hmac.new(self._key, text.encode(), "sha256").hexdigest()


FILE_POLL_SECONDS = 1.0
URL_POLL_SECONDS = 300.0
RETRY_SECONDS = 15.0
"""The delay before retrying a failed fetch."""
LEAST_SECONDS = 10.0
"""The minimum interval between reloads triggered by unknown key ids, which anyone can send."""
FETCH_SECONDS = 5.0

Clock = Callable[[], float]


class IssuerKeys:
    """Keeps an issuer's keys up to date from a file or a URL. Requires a running event loop.

    Attributes:
        source: The path and the URL.
        keys: The active keys, empty before the first successful load.
        content: The raw JWK set, or None before the first successful load.
        error: The error from the last load, or empty.
    """

    def __init__(
        self, name: str, file: Path | None, url: str | None, *, clock: Clock = time.monotonic
    ) -> None:
        self.name = name
        self.source = (file, url)
        self.keys: KeySet = NO_KEYS
        self.content: bytes | None = None
        self.fault = ""
        self._file = file
        self._url = url
        self._clock = clock
        self._resolver = CachingResolver()
        self._log = RateLimitedLogger(600.0, _log)
        self._watch = None if file is None else FileWatch(file)
        self._asked_at = float("-inf")
        self._reading: asyncio.Task[None] | None = None
        self._following: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Start polling the source. A file is loaded immediately."""
        if self._file is not None:
            self._take(_content(self._file))
        self._following = asyncio.create_task(self._follow(), name=f"keys of {self.name}")

    async def stop(self) -> None:
        """Stop polling the source."""
        await end(self._following, self._reading)

    async def renew(self) -> bool:
        """Reload the keys to find an unknown key id, unless they were reloaded recently.

        Concurrent callers share one reload. Return whether the keys were reloaded.
        """
        if self._reading is None:
            if self._clock() < self._asked_at + LEAST_SECONDS:
                return False
            self._reading = asyncio.create_task(self._read(), name=f"renewing keys of {self.name}")
        await asyncio.shield(self._reading)
        return True

    async def _follow(self) -> None:
        while True:
            if self._watch is not None:
                await asyncio.sleep(FILE_POLL_SECONDS)
                if not await asyncio.to_thread(self._watch.changed):
                    continue
            if self._reading is None:
                self._reading = asyncio.create_task(self._read())
            await asyncio.shield(self._reading)
            if self._file is None:
                await asyncio.sleep(RETRY_SECONDS if self.fault else URL_POLL_SECONDS)

    async def _read(self) -> None:
        self._asked_at = self._clock()
        try:
            if self._file is not None:
                self._take(await asyncio.to_thread(_content, self._file))
            else:
                url = self._url or await self._discovered()
                found = url if isinstance(url, NoKeySet) else await _fetched(url, self._resolver)
                self._take(found)
        finally:
            self._reading = None

    async def _discovered(self) -> "str | NoKeySet":
        """Return the issuer's JWKS URL, using OpenID Connect Discovery."""
        place = f"{self.name.rstrip('/')}/.well-known/openid-configuration"
        found = await _fetched(place, self._resolver)
        if isinstance(found, NoKeySet):
            return found
        try:
            told = parse_object(found)
        except ValueError as error:
            return NoKeySet(f"has an invalid discovery document: {error}")
        url = told.get("jwks_uri")
        if told.get("issuer") != self.name:
            return NoKeySet("reports a different issuer name; set `issuer` to exactly that name")
        if not isinstance(url, str) or not is_keys_url(url):
            return NoKeySet("has no https jwks_uri in its discovery document")
        return url

    def _take(self, content: "bytes | NoKeySet") -> None:
        """Apply a newly loaded JWK set, or record why loading failed."""
        if isinstance(content, bytes):
            try:
                self.keys = parse_keys(content)
            except KeysRefused as error:
                content = NoKeySet(str(error))
            else:
                self.fault = ""
                self.content = content
                return
        self.fault = f"keys of {self.name}: {self._file or self._url or self.name} {content}"
        in_force = (
            "no keys are available" if self.content is None else "still using the previous keys"
        )
        self._log(logging.ERROR, "keys", f"{self.fault}; {in_force}")


class NoKeySet(str):
    """The reason why a key set could not be loaded."""

    __slots__ = ()


def _content(path: Path) -> bytes | NoKeySet:
    try:
        with open(path, "rb", opener=open_at_once) as file:
            return file.read(MAX_JWKS_BYTES + 1)
    except OSError as error:
        return NoKeySet(f"cannot be read ({error.strerror})")


async def _fetched(url: str, resolver: CachingResolver) -> bytes | NoKeySet:
    try:
        status, content, _ = await fetch(url, resolver, MAX_JWKS_BYTES, FETCH_SECONDS)
    except TimeoutError:
        return NoKeySet(f"did not respond within {FETCH_SECONDS:g} s")
    except (aiohttp.ClientError, OSError, ValueError) as error:
        return NoKeySet(f"cannot be fetched ({type(error).__name__})")
    return content if status == 200 else NoKeySet(f"responded with status {status}")


RENEWAL_SECONDS = 2.0
"""The maximum time that a request with an unknown key id waits for a reload."""


class Credentials:
    """Authenticates API requests. Create it in the event loop, and call `start` and `stop`.

    `operator` holds the operator token, which is accepted as a service on the internal listener.
    `identity` returns the key that signs dashboard tokens, or None. `refused` counts rejections by
    reason.
    """

    def __init__(
        self,
        auth: AuthConfig,
        operator: Operator,
        identity: Callable[[], Identity | None] = lambda: None,
    ) -> None:
        self.operator = operator
        self._identity = identity
        self.refused: Counter[Refusal] = Counter({reason: 0 for reason in Refusal})
        self._log = RateLimitedLogger(60.0, _log)
        self.auth = auth
        self._sources: dict[str, IssuerKeys] = {}
        self._started = False

    def start(self) -> None:
        """Load the issuers' keys and start polling for changes."""
        self._started = True
        self._follow()

    async def configure(self, auth: AuthConfig) -> None:
        """Update the issuers. Unchanged issuers keep their keys."""
        self.auth = auth
        if self._started:
            await asyncio.gather(*(source.stop() for source in self._follow()))

    async def stop(self) -> None:
        """Stop polling for keys."""
        await asyncio.gather(*(source.stop() for source in self._sources.values()))

    def faults(self) -> Iterator[PartFault]:
        """Yield a finding if any issuer's keys cannot be loaded."""
        failing = [source for source in self._sources.values() if source.fault]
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
        facts = {"why": "; ".join(source.fault for source in failing), "effect": effect}
        yield PartFault(ISSUER_DOWN, facts, severity=severity)

    @cached_property
    def page(self) -> PageSignIn:
        """The dashboard's sign-in service."""
        return PageSignIn(self._identity())

    def page_caller(self, fields: Sequence[str]) -> Caller | None:
        """Return the caller for a dashboard token, or None for any other credential."""
        if len(fields) != 1 or not fields[0].startswith("Bearer smartgw-page-"):
            return None
        return self.page.caller(fields[0], time.time())

    async def service(self, fields: Sequence[str], *, internal: bool) -> Caller | None:
        """Return the calling service, or None for any other caller.

        Args:
            headers: The request's Authorization header values.
            internal: Whether the request arrived on the internal listener.
        """
        if internal and self.operator.holds(fields):
            return self.operator.caller
        caller = await self.caller(fields)
        if caller is not None and caller.role is not Role.SERVICE:
            self._refuse(Refusal.NOT_A_SERVICE, caller.issuer)
            return None
        return caller

    async def caller(self, fields: Sequence[str]) -> Caller | None:
        """Return the calling service or session, or None."""
        token = bearer(fields)
        verdict = self._judge(token)
        # `Refusal` is also a string, so check for it explicitly.
        may_be_new = verdict is Refusal.UNKNOWN_KEY and not isinstance(token, Refusal)
        if may_be_new and await self._renew(token):
            verdict = self._judge(token)
        if isinstance(verdict, Caller):
            return verdict
        known = token if isinstance(token, Refusal) else claimed(token)
        issuer = "" if isinstance(known, Refusal) else known.issuer
        self._refuse(verdict, issuer if issuer in self._sources else "")
        return None

    def known(self, fields: Sequence[str]) -> Caller | None:
        """Identify the caller of a public operation, or return None.

        This never reloads keys and does not count rejections.
        """
        verdict = self._judge(bearer(fields))
        return verdict if isinstance(verdict, Caller) else None

    async def issuer_keys(self, issuer: str, kid: str | None) -> tuple[bytes | None, bool]:
        """Implement `smartgw.proxy.auth.token_cache.IssuerSource`."""
        source = self._sources.get(issuer)
        if source is None:
            return None, False
        if source.content is None or (kid is not None and source.keys.find(kid) is None):
            await source.renew()
        return source.content, source.content is not None and not source.fault

    def _judge(self, token: str | Refusal) -> Caller | Refusal:
        issuers = {
            each.issuer: Issuer(
                each.issuer,
                each.audience,
                frozenset(Role(role) for role in each.roles),
                self._sources[each.issuer].keys,
                may=frozenset(map(Right, each.permissions)),
            )
            for each in self.auth.issuer
            if each.issuer in self._sources
        }
        verdict = judge(token, issuers, now=time.time(), skew=self.auth.max_clock_skew)
        if isinstance(verdict, Caller) and verdict.role is Role.CALLER:
            return Refusal.ROLE_NOT_GRANTED  # This role may only call apps.
        return verdict

    async def _renew(self, token: str) -> bool:
        found = claimed(token)
        if isinstance(found, Refusal):
            return False
        try:
            async with asyncio.timeout(RENEWAL_SECONDS):
                return await self._sources[found.issuer].renew()
        except TimeoutError:
            return False

    def _refuse(self, reason: Refusal, issuer: str) -> None:
        self.refused[reason] += 1
        whose = f" from {issuer}" if issuer else ""
        text = f"API: rejected a credential{whose}: {reason.value}"
        # A request without credentials is usually a person with curl, not an attack.
        level = logging.INFO if reason is Refusal.MISSING else logging.WARNING
        self._log(level, f"{reason} {issuer}", text)

    def _follow(self) -> list[IssuerKeys]:
        """Start key loaders for the configured issuers, and return the loaders to stop."""
        before, self._sources = self._sources, {}
        for each in self.auth.issuer:
            source = before.pop(each.issuer, None)
            if source is None or source.source != (each.jwks_file, each.jwks_url):
                if source is not None:
                    before[each.issuer] = source
                source = IssuerKeys(each.issuer, each.jwks_file, each.jwks_url)
                source.start()
            self._sources[each.issuer] = source
        return list(before.values())
