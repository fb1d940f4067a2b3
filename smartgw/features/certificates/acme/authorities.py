"""Manages ACME accounts and the private CA for non-public names (contract 9.1, 9.5).

All gateways share one account key. A lost key is not replaced automatically, because tenants' CAA
records may refer to the account.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable
from typing import Final

from smartgw.base.settings.core import Settings
from smartgw.base.vault import Locked, Vault
from smartgw.features.certificates.acme.order_lease import in_thread
from smartgw.features.certificates.bucket import RecordBucket
from smartgw.features.certificates.data.records import ACCOUNT, decode, encode, root_key
from smartgw.features.certificates.settings import AcmeConfig
from smartgw.features.domains.names import SPECIAL_USE
from smartgw.state.interface import Conflict, StateUnavailable
from smartgw_certs.account import Account, ExternalAccount, OrderFailed, new_account_key
from smartgw_certs.local import LocalAuthority, new_authority, read_authority

LOCAL: Final = "local"
KNOWN: Final = {"letsencrypt": "https://acme-v02.api.letsencrypt.org/directory"}
_UNSIGNED: Final = SPECIAL_USE | {"test", "example"}
"""Top-level domains that public CAs do not issue certificates for (RFC 6761)."""


_AGAIN: Final = 20.0
_CONTACT_RETRY: Final = 3_600.0
_SOON: Final = 0.05

_log = logging.getLogger(__name__)


class Authorities:
    """The configured CAs and this gateway's accounts with them."""

    def __init__(
        self,
        settings: Callable[[], Settings],
        bucket: RecordBucket,
        vault: Vault,
        wall: Callable[[], float],
    ) -> None:
        self._settings = settings
        self._bucket = bucket
        self._vault = vault
        self._wall = wall
        self._making = asyncio.Lock()
        self._accounts: dict[str, Account] = {}
        self._account_key = b""

    def names(self, name: str) -> tuple[str, ...]:
        """Return the CAs that may issue for a hostname, in order of preference."""
        named, top = self._settings().section(AcmeConfig).directories, name.rpartition(".")[2]
        public = all(authority in KNOWN or authority == LOCAL for authority in named)
        # An internal ACME CA may issue for any name except localhost.
        return (LOCAL,) if top == "localhost" or (public and top in _UNSIGNED) else named

    async def account(self, authority: str) -> Account:
        """Return the account with a CA. Raises StateUnavailable or Locked."""
        key = await self._secret(ACCOUNT, lambda: (new_account_key(), {}))
        if key[0] != self._account_key:
            # Restoring a backup can bring back an earlier account key.
            self._account_key = key[0]
            self._accounts.clear()
        account = self._accounts.get(authority)
        if account is None or account.contact != self._settings().section(AcmeConfig).email:
            url = KNOWN.get(authority, authority)
            acme = self._settings().section(AcmeConfig)
            named = (one for one in acme.external_accounts if one.directory == authority)
            external = next(
                (ExternalAccount(one.key_id, one.key_file.read_text().strip()) for one in named),
                None,
            )
            account = Account(
                directory=url,
                key=key[0],
                ca_file=acme.ca_file,
                external=external,
                contact=acme.email,
            )
            self._accounts[authority] = account
        return account

    async def register(self) -> None:
        """Register an account with every CA and update its contact address.

        This happens ahead of the first order, because CAA records may need the account URL.
        """
        authorities = self._settings().section(AcmeConfig).directories
        await asyncio.gather(*(self._register(name) for name in authorities if name != LOCAL))

    async def _register(self, authority: str) -> None:
        while True:
            try:
                account = await self.account(authority)
                await in_thread(account.ask)
                break
            except (OrderFailed, StateUnavailable, Locked) as error:
                _log.info(
                    "certificates: cannot register an account with %s yet: %s", authority, error
                )
                await asyncio.sleep(_AGAIN)
        while account.contact is not None:
            try:
                if await in_thread(account.update_contact):
                    _log.info("certificates: sent acme.email to %s", authority)
                return
            except OrderFailed as error:
                _log.warning("certificates: cannot set acme.email at %s: %s", authority, error)
                await asyncio.sleep(_CONTACT_RETRY)

    async def own(self, name: str) -> LocalAuthority:
        """Return the private CA for a hostname. Raises StateUnavailable or Locked."""
        domain = self._domain_of(name)

        def make() -> tuple[bytes, dict[str, str]]:
            made = new_authority(f"Smart Gateway for {domain}", domain, self._wall())
            return made.key, {"root": made.root.decode()}

        return _checked(domain, *await self._secret(root_key(domain), make))

    def urls(self) -> dict[str, str]:
        """Return the account URL for each CA that has been used since startup."""
        known = ((name, account.facts) for name, account in self._accounts.items())
        return {name: facts.account for name, facts in known if facts is not None}

    def roots(self, name: str | None) -> dict[str, str]:
        """Return the private root certificates in PEM format, keyed by domain.

        The result contains the root for `name`, or the base domains' roots if `name` is None.
        """
        found = {}
        for domain in self._settings().base_domains if name is None else [self._domain_of(name)]:
            entry = self._bucket.records.get(root_key(domain))
            if entry is not None and entry.value is not None:
                with contextlib.suppress(Locked):
                    own = _checked(domain, *self._open(root_key(domain), entry.value))
                    found[domain] = own.root.decode()
        return found

    def _domain_of(self, name: str) -> str:
        bases = self._settings().base_domains
        return next((base for base in bases if f".{name}".endswith(f".{base}")), name)

    async def _secret(
        self, record: str, make: Callable[[], tuple[bytes, dict[str, str]]]
    ) -> tuple[bytes, dict[str, str]]:
        """Return a record's secret and its other fields, creating the record if necessary."""
        async with self._making:
            if self._bucket.records.get(record) is None:
                secret, members = make()
                sealed = self._vault.seal(record, secret)
                with contextlib.suppress(Conflict):  # another gateway won the race
                    await self._bucket.write(record, encode({**members, "key": sealed}), 0)
                    return secret, members
            while (entry := self._bucket.records.get(record)) is None:  # noqa: ASYNC110 - written by another gateway
                await asyncio.sleep(_SOON)
        return self._open(record, entry.value or b"{}")

    def _open(self, record: str, value: bytes) -> tuple[bytes, dict[str, str]]:
        """Decode a record and decrypt its secret. Raises Locked."""
        try:
            members = decode(value)
        except ValueError as error:
            raise Locked(f"the record was altered: {error}") from None
        return self._vault.open(record, str(members.pop("key", ""))), members


def _checked(domain: str, key: bytes, members: dict[str, str]) -> LocalAuthority:
    """Return the private CA. Raises Locked if its root does not match its key."""
    try:
        return read_authority(str(members.get("root")).encode(), key)
    except ValueError as error:
        raise Locked(f"the private CA for {domain} was altered: {error}") from None
