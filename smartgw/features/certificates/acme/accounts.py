"""Manages ACME accounts and the private CA for non-public names.

All gateways share one account key. A lost key is not replaced automatically, because tenants' CAA
records may refer to the account.
"""

import asyncio
import contextlib
import itertools
import logging
from collections.abc import Callable
from pathlib import Path
from typing import Final

from smartgw.base.encryption import DecryptionError, Encryptor
from smartgw.base.hostnames import WILDCARD
from smartgw.base.os.scratch import ScratchFolder, runtime_directory
from smartgw.features.certificates.acme.order_lease import in_thread
from smartgw.features.certificates.bucket import RecordBucket
from smartgw.features.certificates.data.records import ACCOUNT, decode, encode, root_key
from smartgw.features.certificates.settings import AcmeConfig
from smartgw.features.domains.names import SPECIAL_USE
from smartgw.settings.gateway import Settings
from smartgw.state.interface import Conflict, StateUnavailable
from smartgw_certs.account import Account, ExternalAccount, OrderFailed, new_account_key
from smartgw_certs.local import LocalCa, load_local_ca, new_local_ca
from smartgw_certs.schedule import MAX_RETRY_DELAY, NextAction
from smartgw_hosts.files import write_atomic

LOCAL: Final = "local"
PUBLIC_CAS: Final = {"letsencrypt": "https://acme-v02.api.letsencrypt.org/directory"}
_PRIVATE_TLDS: Final = SPECIAL_USE | {"test", "example"}
"""Top-level domains that public CAs do not issue certificates for (RFC 6761)."""


_REGISTER_RETRY_SECONDS: Final = 20.0
_MAX_RETRY_SECONDS: Final = 3_600.0
_POLL_SECONDS: Final = 0.05

_log = logging.getLogger(__name__)


def candidate_cas(configured: tuple[str, ...], name: str) -> tuple[str, ...]:
    """Return the configured CAs, or the built-in CA if none of them would issue for a hostname."""
    tld = name.rpartition(".")[2]
    public = all(ca in PUBLIC_CAS or ca == LOCAL for ca in configured)
    # An internal ACME CA may issue for any name except localhost.
    return (LOCAL,) if tld == "localhost" or (public and tld in _PRIVATE_TLDS) else configured


def retry_delay(error: Exception, failures: int) -> float:
    """Return the seconds until a request about the account is repeated, after earlier `failures`.

    A change of the settings repeats it at once, and so does the next order.
    """
    backoff = min(_REGISTER_RETRY_SECONDS * (1 << min(failures, 20)), _MAX_RETRY_SECONDS)
    if not isinstance(error, OrderFailed):
        return backoff
    is_outage = error.consequence.action is NextAction.PAUSE_ALL
    requested = min(error.consequence.wait, MAX_RETRY_DELAY)
    return max(backoff if is_outage else _MAX_RETRY_SECONDS, requested)


class CaAccounts:
    """The configured CAs and this gateway's accounts with them."""

    def __init__(
        self,
        settings: Callable[[], Settings],
        bucket: RecordBucket,
        encryptor: Encryptor,
        clock: Callable[[], float],
    ) -> None:
        self._settings = settings
        self._bucket = bucket
        self._encryptor = encryptor
        self._clock = clock
        self._create_lock = asyncio.Lock()
        self._accounts: dict[str, Account] = {}
        self._scratch: ScratchFolder | None = None
        self._inputs: object = None

    def candidates(self, name: str) -> tuple[str, ...]:
        """Return the CAs that may issue for a hostname, in order of preference."""
        return candidate_cas(self._settings().section(AcmeConfig).directories, name)

    async def account(self, ca: str) -> Account:
        """Return the account with a CA. Raises StateUnavailable or Locked."""
        key = await self._secret(ACCOUNT, lambda: (new_account_key(), {}))
        settings = self._settings()
        acme = settings.section(AcmeConfig)
        bindings = {
            binding.directory: ExternalAccount(binding.key_id, settings.secret(binding.key))
            for binding in acme.external_accounts
        }
        # The key can change too, because restoring a backup can bring back an earlier one.
        if (inputs := (key[0], acme.email, acme.tls_ca, bindings)) != self._inputs:
            self._inputs = inputs
            self._accounts.clear()
        if ca not in self._accounts:
            self._accounts[ca] = Account(
                directory=PUBLIC_CAS.get(ca, ca),
                key=key[0],
                ca_file=self._ca_file(acme.tls_ca),
                external=bindings.get(ca),
                contact=acme.email,
            )
        return self._accounts[ca]

    def close(self) -> None:
        """Remove the temporary files."""
        if self._scratch is not None:
            self._scratch.remove()

    def _ca_file(self, pem: str | None) -> Path | None:
        """Write CA certificates to a file, which is the only form that the ACME library accepts."""
        if pem is None:
            return None
        self._scratch = self._scratch or ScratchFolder(runtime_directory())
        path = self._scratch.path / "acme-ca.pem"
        write_atomic(path, pem, sync=False)
        return path

    def needing_accounts(self) -> tuple[str, ...]:
        """Return the CAs to register with.

        An installation whose own names are all private does not contact a public CA until it
        orders a certificate for a custom domain, which creates the account key.
        """
        settings = self._settings()
        names = (*settings.base_domains, *settings.hostnames)
        has_key = self._bucket.records.get(ACCOUNT) is not None
        issuers = {ca for name in names for ca in self.candidates(name)}
        unused: set[str] = set() if has_key else PUBLIC_CAS.keys() - issuers
        cas = settings.section(AcmeConfig).directories
        return tuple(ca for ca in cas if ca != LOCAL and ca not in unused)

    async def register(self, cas: tuple[str, ...]) -> None:
        """Register an account with each CA and update its contact address.

        This happens ahead of the first order, because CAA records may need the account URL.
        """
        await asyncio.gather(*(self._register(ca) for ca in cas))

    async def _register(self, ca: str) -> None:
        for failures in itertools.count():
            try:
                account = await self.account(ca)
                await in_thread(account.ensure_registered)
                break
            except (OrderFailed, StateUnavailable, DecryptionError) as error:
                _log.info("certificates: cannot register an account with %s yet: %s", ca, error)
                await asyncio.sleep(retry_delay(error, failures))
        while account.contact is not None:
            try:
                if await in_thread(account.update_contact):
                    _log.info("certificates: sent acme.email to %s", ca)
                return
            except OrderFailed as error:
                _log.warning("certificates: cannot set acme.email at %s: %s", ca, error)
                await asyncio.sleep(max(_MAX_RETRY_SECONDS, retry_delay(error, 0)))

    async def private_ca(self, name: str) -> LocalCa:
        """Return the private CA for a hostname. Raises StateUnavailable or Locked."""
        domain = self._domain_of(name)

        def create() -> tuple[bytes, dict[str, str]]:
            local_ca = new_local_ca(f"Smart Gateway for {domain}", domain, self._clock())
            return local_ca.key, {"root": local_ca.root.decode()}

        return _load_checked_ca(domain, *await self._secret(root_key(domain), create))

    def urls(self) -> dict[str, str]:
        """Return the account URL for each CA that has been used since startup."""
        accounts = ((name, account.info) for name, account in self._accounts.items())
        return {name: info.account for name, info in accounts if info is not None}

    def roots(self, name: str | None) -> dict[str, str]:
        """Return the private root certificates in PEM format, keyed by domain.

        The result contains the root for `name`, or the base domains' roots if `name` is None.
        """
        roots = {}
        for domain in self._settings().base_domains if name is None else [self._domain_of(name)]:
            entry = self._bucket.records.get(root_key(domain))
            if entry is not None and entry.value is not None:
                with contextlib.suppress(DecryptionError):
                    local_ca = _load_checked_ca(
                        domain, *self._decrypt(root_key(domain), entry.value)
                    )
                    roots[domain] = local_ca.root.decode()
        return roots

    def awaits_root(self, name: str | None) -> bool:
        """Return whether the first order for a base domain will add a root to `roots`."""
        return any(
            self.candidates(domain)[:1] == (LOCAL,)
            and self._bucket.records.get(root_key(domain)) is None
            for domain in self._settings().base_domains
            if name is None or domain == self._domain_of(name)
        )

    def _domain_of(self, name: str) -> str:
        bases, name = self._settings().base_domains, name.removeprefix(WILDCARD)
        return next((base for base in bases if f".{name}".endswith(f".{base}")), name)

    async def _secret(
        self, record: str, create: Callable[[], tuple[bytes, dict[str, str]]]
    ) -> tuple[bytes, dict[str, str]]:
        """Return a record's secret and its other fields, creating the record if necessary."""
        async with self._create_lock:
            if self._bucket.records.get(record) is None:
                secret, fields = create()
                sealed = self._encryptor.seal(record, secret)
                with contextlib.suppress(Conflict):  # another gateway won the race
                    await self._bucket.write(record, encode({**fields, "key": sealed}), 0)
                    return secret, fields
            while (entry := self._bucket.records.get(record)) is None:  # noqa: ASYNC110 - written by another gateway
                await asyncio.sleep(_POLL_SECONDS)
        return self._decrypt(record, entry.value or b"{}")

    def _decrypt(self, record: str, value: bytes) -> tuple[bytes, dict[str, str]]:
        """Decode a record and decrypt its secret. Raises DecryptionError."""
        try:
            fields = decode(value)
        except ValueError as error:
            raise DecryptionError(f"the record was altered: {error}") from None
        return self._encryptor.open(record, str(fields.pop("key", ""))), fields


def _load_checked_ca(domain: str, key: bytes, fields: dict[str, str]) -> LocalCa:
    """Return the private CA. Raises DecryptionError if its root does not match its key."""
    try:
        return load_local_ca(str(fields.get("root")).encode(), key)
    except ValueError as error:
        raise DecryptionError(f"the private CA for {domain} was altered: {error}") from None
