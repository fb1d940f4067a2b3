"""The client side of OpenID Connect's authorization code flow, with PKCE (RFC 7636).

The provider is contacted only while somebody signs in, and none of its tokens is kept.
"""

import asyncio
import base64
import re
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from hashlib import sha256
from typing import Any, Final
from urllib.parse import quote_plus

import aiohttp
lazy import jwt

from smartgw.base.http_client import fetch
from smartgw.base.jwks import MAX_JWKS_BYTES, MAX_NAME, InvalidKeySet, KeySet, parse_keys
from smartgw.features.credentials.settings import OidcConfig
from smartgw.features.credentials.tokens.sessions import Claims, claim_value
from smartgw.settings.values import is_keys_url
from smartgw_hosts.protocol.identity import encode64
from smartgw_hosts.protocol.strict_json import parse_object
from smartgw_hosts.resolver import CachingResolver
from smartgw_hosts.verified_tls import verified_tls

_FETCH_SECONDS: Final = 5.0
_METADATA_SECONDS: Final = 300.0
_RETRY_SECONDS: Final = 2.0
"""How long a failed discovery is remembered, because anyone can trigger one."""
_ERROR_CODE: Final = re.compile(r"[a-z_]{1,40}")
_GOOGLE: Final = "https://accounts.google.com"
_GMAIL: Final = ("@gmail.com", "@googlemail.com")


class ProviderError(Exception):
    """The provider is unreachable or misconfigured. The message is for the operator."""


class InvalidSignIn(Exception):
    """The authorization code or the ID token is not valid for this sign-in."""


@dataclass(frozen=True, slots=True)
class Metadata:
    """The parts of a provider's discovery document that the flow needs."""

    authorization_endpoint: str
    token_endpoint: str
    jwks_uri: str
    userinfo_endpoint: str | None
    accepts_basic_auth: bool


def parse_metadata(document: Mapping[str, Any], issuer: str) -> Metadata:
    """Validate a discovery document. Raises ProviderError."""
    if "{tenantid}" in str(document.get("issuer")):
        raise ProviderError("oidc.issuer covers every Entra tenant; put your tenant's ID in it")
    if document.get("issuer") != issuer:
        raise ProviderError(
            f"the provider calls itself {str(document.get('issuer'))[:200]!a}; set oidc.issuer to "
            "exactly that name"
        )

    def url(name: str) -> str:
        value = document.get(name)
        if not isinstance(value, str) or not is_keys_url(value):
            raise ProviderError(f"the discovery document has no https {name}")
        return value

    methods = document.get("token_endpoint_auth_methods_supported")
    return Metadata(
        authorization_endpoint=url("authorization_endpoint"),
        token_endpoint=url("token_endpoint"),
        jwks_uri=url("jwks_uri"),
        userinfo_endpoint=url("userinfo_endpoint") if document.get("userinfo_endpoint") else None,
        accepts_basic_auth=not isinstance(methods, list) or "client_secret_basic" in methods,
    )


def code_challenge(verifier: str) -> str:
    """Return the S256 challenge of a PKCE verifier.

    The challenge is also the flow's nonce. A stolen code is therefore useless without the verifier,
    even if the provider ignores PKCE.
    """
    return encode64(sha256(verifier.encode()).digest())


def verify_id_token(
    token: str, keys: KeySet, config: OidcConfig, *, issuer: str, nonce: str, skew: float
) -> Claims:
    """Return the claims of a valid ID token (OIDC Core 3.1.3.7). Raises InvalidSignIn."""
    try:
        header = jwt.get_unverified_header(token)
        key = keys.find(header.get("kid"))
        if key is None:
            raise InvalidSignIn("the ID token is signed with an unknown key")
        algorithm = header.get("alg")
        if not isinstance(algorithm, str) or algorithm not in key.algorithms:
            raise jwt.InvalidAlgorithmError
        claims = jwt.decode(
            token,
            jwt.Key.load(key.public_key, algorithm),
            audience=config.client_id,
            issuer=issuer,
            leeway=skew,
            options={"require": ["exp", "iat", "sub"]},
        )
    except jwt.PyJWTError as error:
        raise InvalidSignIn(f"the ID token is invalid ({type(error).__name__})") from None
    audiences = claims["aud"] if isinstance(claims["aud"], list) else [claims["aud"]]
    if claims.get("azp", audiences[0] if len(audiences) == 1 else None) != config.client_id:
        raise InvalidSignIn("the ID token was issued to another client")
    if claims.get("nonce") != nonce:
        raise InvalidSignIn("the ID token belongs to another sign-in")
    person = claims["sub"]
    if not isinstance(person, str) or not 0 < len(person) <= MAX_NAME or not person.isprintable():
        raise InvalidSignIn("the ID token has an invalid subject")
    return _without_unverified_email(claims, config)


def _has_verified_email(claims: Claims, config: OidcConfig) -> bool:
    # Entra sends `xms_edov` instead. Without it, the address is any text that a tenant entered.
    flag = claims.get("email_verified", claims.get("xms_edov"))
    # Amazon Cognito and Entra can send the value as a string.
    is_verified = flag in (True, "true", "1")
    if config.issuer == _GOOGLE and not claims.get("hd"):
        # A personal account keeps a work address after its owner has lost the mailbox.
        return is_verified and str(claims.get("email")).lower().endswith(_GMAIL)
    return is_verified or config.trust_unverified_email


def _without_unverified_email(claims: Claims, config: OidcConfig) -> Claims:
    if _has_verified_email(claims, config):
        return claims
    return {name: value for name, value in claims.items() if name != "email"}


class OidcProvider:
    """The identity provider of one version of the settings."""

    def __init__(self, config: OidcConfig, client_secret: str | None = None) -> None:
        assert config.issuer is not None
        assert config.client_id is not None
        self.config = config
        self.issuer = config.issuer
        self.client_id = config.client_id
        self.scope = " ".join(dict.fromkeys(("openid", *config.scopes)))
        self._client_secret = client_secret
        self._resolver = CachingResolver()
        self._lock = asyncio.Lock()
        self._discovered: Metadata | str = ""
        """The result of the last discovery, or why it failed."""
        self._discover_at = float("-inf")

    async def metadata(self) -> Metadata:
        """Return the cached discovery document. Raises ProviderError."""
        async with self._lock:
            if time.monotonic() >= self._discover_at:
                await self._discover()
        if isinstance(self._discovered, str):
            raise ProviderError(self._discovered)
        return self._discovered

    async def redeem(
        self, *, code: str, verifier: str, redirect_uri: str, skew: float, needed: Iterable[str]
    ) -> Claims:
        """Exchange an authorization code for a person's verified claims.

        The UserInfo endpoint is queried if the ID token lacks any of the `needed` claims.

        Raises:
            InvalidSignIn, ProviderError: The person is not signed in.
        """
        metadata = await self.metadata()
        form = {
            "grant_type": "authorization_code",
            "code": code,
            "code_verifier": verifier,
            "redirect_uri": redirect_uri,
        }
        tokens = await self._request_tokens(metadata, form)
        if not isinstance(tokens.get("id_token"), str):
            raise ProviderError("the token endpoint returned no ID token")
        # Only a valid code gets this far, so the keys need no cache, and a rotation just works.
        keys = await self._keys(metadata.jwks_uri)
        claims = verify_id_token(
            tokens["id_token"],
            keys,
            self.config,
            issuer=self.issuer,
            nonce=code_challenge(verifier),
            skew=skew,
        )
        if metadata.userinfo_endpoint and any(claim_value(claims, name) is None for name in needed):
            info = await self._get_object(metadata.userinfo_endpoint, _access_token(tokens))
            if info.get("sub") != claims["sub"]:
                raise InvalidSignIn("the UserInfo response describes another person")
            claims = {**_without_unverified_email(info, self.config), **claims}
        return claims

    async def _discover(self) -> None:
        url = f"{self.issuer.rstrip('/')}/.well-known/openid-configuration"
        try:
            self._discovered = parse_metadata(await self._get_object(url), self.issuer)
            self._discover_at = time.monotonic() + _METADATA_SECONDS
        except ProviderError as error:
            self._discovered = str(error)
            self._discover_at = time.monotonic() + _RETRY_SECONDS

    async def _request_tokens(self, metadata: Metadata, form: Mapping[str, str]) -> Claims:
        # The client identifies itself in only one place (RFC 6749 2.3), which Okta enforces.
        credentials = {}
        headers = {}
        if (secret := self._client_secret) is None:
            credentials = {"client_id": self.client_id}
        elif metadata.accepts_basic_auth:
            # RFC 6749 2.3.1: both parts are form-encoded first.
            pair = f"{quote_plus(self.client_id)}:{quote_plus(secret)}"
            headers["Authorization"] = f"Basic {base64.b64encode(pair.encode()).decode()}"
        else:
            credentials = {"client_id": self.client_id, "client_secret": secret}
        url = metadata.token_endpoint
        status, content = await self._fetch(url, form={**form, **credentials}, headers=headers)
        if status == 200:
            return _parse(url, content)
        error = _error_code(content)
        if error == "invalid_grant":
            raise InvalidSignIn("the provider rejected the authorization code")
        hint = "; check oidc.client_id and oidc.client_secret" if status < 500 else ""
        raise ProviderError(f"{url} responded with status {status} ({error}){hint}")

    async def _keys(self, url: str) -> KeySet:
        try:
            return parse_keys(await self._get(url))
        except InvalidKeySet as error:
            raise ProviderError(f"{url} {error}") from None

    async def _get_object(self, url: str, token: str = "") -> Claims:
        return _parse(url, await self._get(url, token))

    async def _get(self, url: str, token: str = "") -> bytes:
        status, content = await self._fetch(url, token=token)
        if status != 200:
            raise ProviderError(f"{url} responded with status {status}")
        return content

    async def _fetch(self, url: str, **options: Any) -> tuple[int, bytes]:
        try:
            tls = None
            if self.config.tls_ca is not None:
                tls = await asyncio.to_thread(verified_tls, cadata=self.config.tls_ca)
            status, content, _ = await fetch(
                url, self._resolver, MAX_JWKS_BYTES, _FETCH_SECONDS, tls, error_body=True, **options
            )
        except TimeoutError:
            raise ProviderError(f"{url} did not respond within {_FETCH_SECONDS:g} s") from None
        except aiohttp.ClientConnectorCertificateError:
            raise ProviderError(
                f"{url} has an untrusted certificate; for a private CA, set oidc.tls_ca"
            ) from None
        except (aiohttp.ClientError, OSError, ValueError) as error:
            raise ProviderError(f"{url} cannot be reached ({type(error).__name__})") from None
        if len(content) > MAX_JWKS_BYTES:
            raise ProviderError(f"{url} returned more than {MAX_JWKS_BYTES} bytes")
        return status, content


def _access_token(tokens: Claims) -> str:
    token = tokens.get("access_token")
    if not isinstance(token, str):
        raise ProviderError("the token endpoint returned no access token")
    return token


def _parse(url: str, content: bytes) -> Claims:
    try:
        return parse_object(content)
    except ValueError:
        raise ProviderError(f"{url} did not return a JSON object") from None


def _error_code(content: bytes) -> str:
    """Return the code of an OAuth error. Its description is dropped, as it may quote a secret."""
    try:
        code = str(parse_object(content).get("error"))
    except ValueError:
        code = ""
    return code if _ERROR_CODE.fullmatch(code) else "no error code"
