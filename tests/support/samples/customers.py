"""Builds the customers of a platform quickly, as the gateway would have stored them.

A customer is what docs/customers/app-per-customer.md creates: a tenant, an app with rules, a
verified domain with a certificate, a join token that one host has used, and an API key. Everything
but the certificate follows from the customer's number.
"""

import asyncio
import base64
import hashlib
import json
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from smartgw.base.encryption import Encryptor
from smartgw.control.tenants.records import Tenant
from smartgw.features.apps.api.rules import canonical_json
from smartgw.features.apps.records import RulesHead, register
from smartgw.features.certificates.data.records import CertificateRecord, certificate_key
from smartgw.features.domains.lifecycle import DAY, HOUR, ClaimState
from smartgw.features.domains.proofs import PROVEN, DomainProof
from smartgw.features.domains.records import ClusterCheck, DomainClaim
from smartgw.features.hosts.feature import HostsFeature
from smartgw.features.hosts.tokens import EnrollmentToken
from smartgw.features.kinds import load_kinds
from smartgw.proxy.auth.api_keys import ApiKey
from smartgw.settings.gateway import Settings
from smartgw.state import jetstream
from smartgw.state.config_state import ConfigState, Draft, KeyValueEntry
from smartgw.state.kinds import Record, encode, key_of
from smartgw.state.nats_connection import create_nats_client
from smartgw_certs.identifier import identifier
from smartgw_certs.local import key_to_pem, new_local_ca
from smartgw_hosts.protocol.enrollment import Enrollment
from smartgw_hosts.protocol.identity import Identity
from smartgw_hosts.protocol.messages import Description, Message, MessageKind
from smartgw_hosts.tunnel.handshake import TunnelHandshake
from tests.support.gateways.features import find_feature
from tests.support.in_process.gateway import BASE_DOMAIN, InProcessGateway
from tests.support.processes.servers import WAIT_TIMEOUT
from tests.support.state.state_stores import until

load_kinds()

ZONE = "example.org"
Entries = Iterable[tuple[str, bytes]]
"""The keys and values to write to a bucket."""
_CERTIFICATE_DAYS = 90
_UNACKNOWLEDGED = 200
"""So many certificates fit into the connection's write buffer."""


@dataclass(frozen=True, slots=True)
class Customer:
    """The names and records of one customer."""

    number: int

    @property
    def tenant(self) -> str:
        return f"c{self.number}"

    @property
    def app(self) -> str:
        return f"app{self.number}"

    @property
    def domain(self) -> str:
        return f"shop.{self.tenant}.{ZONE}"

    @property
    def host_id(self) -> str:
        return f"host-{self.number}"

    @property
    def identity(self) -> Identity:
        """The key of the host that has used the join token."""
        return Identity.from_seed(self._digest("host"))

    @property
    def join_token_id(self) -> str:
        return f"app-{self.number:012x}"

    @property
    def key_id(self) -> str:
        return f"k{self.number:011}"

    @property
    def domain_token(self) -> str:
        return base64.b32encode(self._digest("domain")[:20]).decode().lower()

    @property
    def rules(self) -> dict[str, object]:
        """Rules that differ between customers, because gateways cache them by content."""
        admin = {"ip_filter": {"allow": ["192.0.2.0/24"]}}
        return {
            "plugins": [{"headers": {"request": {"set": {"X-Customer": self.tenant}}}}],
            "routes": [
                {"name": "admin", "match": [{"prefix": "/admin"}], "plugins": [admin]},
                {"name": "default"},
            ],
        }

    def records(self, cluster: str, base_domain: str, now: float) -> list[Record]:
        """Return the customer's records in the shared state."""
        labels = {"customer": self.tenant}
        # The daily checks are spread out, and none is due in the next four hours.
        verified = now - self.number * 7_919 % (20 * HOUR)
        finding = replace(PROVEN, seen=f"{self.domain_token}.verify.{base_domain}")
        claim = DomainClaim(
            domain=self.domain,
            app_id=self.app,
            token=self.domain_token,
            state=ClaimState.ACTIVE,
            mapped=True,
            since=verified,
            requested_at=verified,
            proof=DomainProof.CNAME,
            zone=ZONE,
            checks=((cluster, ClusterCheck(verified, DomainProof.CNAME, finding)),),
            labels=tuple(labels.items()),
        )
        join_token = EnrollmentToken(
            token_id=self.join_token_id,
            digest=self._digest("join token").hex(),
            apps=(self.app,),
            uses=1,
            expires=float(int(now)),
            cluster=cluster,
            hosts=((self.host_id, self.identity.public_key),),
            role="app",
        )
        return [
            Tenant(self.tenant, apps=5),
            register(app_id=self.app, tenant=self.tenant, labels=labels),
            RulesHead(self.app, canonical_json(self.rules)),
            claim,
            join_token,
            ApiKey(self.key_id, self._digest("key").hex(), (self.app,), tenant=self.tenant),
        ]

    def _digest(self, purpose: str) -> bytes:
        return hashlib.sha256(f"{purpose} {self.number}".encode()).digest()


def state_entries(
    numbers: Iterable[int], cluster: str = "east", base_domain: str = BASE_DOMAIN
) -> Iterator[tuple[str, bytes]]:
    """Yield the customers' entries in the bucket of the shared state."""
    now = time.time()
    for number in numbers:
        for record in Customer(number).records(cluster, base_domain, now):
            yield key_of(record), encode(record)


def certificate_entries(
    numbers: Iterable[int], encryptor: Encryptor
) -> Iterator[tuple[str, bytes]]:
    """Yield the customers' entries in the bucket of certificates. None is due for renewal."""
    now = datetime.now(UTC).replace(microsecond=0)
    ca = new_local_ca("Customers", ZONE, now.timestamp() - _CERTIFICATE_DAYS * DAY)
    root = x509.load_pem_x509_certificate(ca.root)
    signer = serialization.load_pem_private_key(ca.key, None)
    assert isinstance(signer, ec.EllipticCurvePrivateKey)
    issuer = x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key())
    for number in numbers:
        domain = Customer(number).domain
        key = ec.generate_private_key(ec.SECP256R1())
        begin = now - timedelta(days=1 + number % 50)
        end = begin + timedelta(days=_CERTIFICATE_DAYS)
        leaf = (
            x509.CertificateBuilder(root.subject, x509.Name([]), key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(begin)
            .not_valid_after(end)
            .add_extension(x509.SubjectAlternativeName([x509.DNSName(domain)]), critical=True)
            .add_extension(issuer, critical=False)
            .sign(signer, hashes.SHA256())
        )
        chain = leaf.public_bytes(serialization.Encoding.PEM) + ca.root
        record = CertificateRecord(
            names=(domain,),
            chain=chain.decode(),
            key=encryptor.seal(certificate_key(domain), key_to_pem(key)),
            id=identifier(chain),
            not_before=int(begin.timestamp()),
            not_after=int(end.timestamp()),
            ca="local",
        )
        yield certificate_key(domain), record.encode()


def customers_state(count: int) -> ConfigState:
    """Return a shared state that has only customers, without any server."""
    draft = Draft(ConfigState())
    revision = 0
    for revision, (key, value) in enumerate(state_entries(range(count)), 1):
        draft.apply_entry(KeyValueEntry(key, value, revision, time.time()))
    return draft.build(revision, "")[0]


async def store_entries(settings: Settings, bucket: str, entries: Entries) -> int:
    """Write to an existing bucket with a gateway's credentials. Return the last revision."""
    client = create_nats_client(settings, "customers", lambda _: None)
    inbox = f"_INBOX.smartgw.{settings.cluster}.{settings.gateway}.r.customers"
    replies = asyncio.Queue[bytes]()
    client.subscribe(inbox, lambda _, payload: replies.put_nowait(payload))

    async def acknowledged() -> int:
        reply = json.loads(await asyncio.wait_for(replies.get(), WAIT_TIMEOUT))
        assert "error" not in reply, reply
        return int(reply["seq"])

    await client.start()
    try:
        await asyncio.wait_for(client.wait_connected(), WAIT_TIMEOUT)
        revision = 0
        remaining = iter(entries)
        entry = next(remaining, None)
        sent = 0
        while entry is not None:
            key, value = entry
            entry = next(remaining, None)
            sent += 1
            is_awaited = entry is None or sent % _UNACKNOWLEDGED == 0
            subject = jetstream.subject(bucket, key)
            assert client.publish(subject, value, reply=inbox if is_awaited else "")
            if is_awaited:
                revision = await acknowledged()
        return revision
    finally:
        await client.stop()


def connect_hosts(gateway: InProcessGateway, numbers: Iterable[int]) -> None:
    """Tell the control plane that each customer's host has opened a tunnel."""
    hosts = find_feature(gateway.core.features, HostsFeature)
    for customer in map(Customer, numbers):
        key, apps = customer.identity.public_key, (customer.app,)
        description = Description("https://gw.example", apps, key, 100, "", "")
        claims = Message(MessageKind.ANNOUNCE, customer.host_id, 1, 1, 0, description)
        handshake = TunnelHandshake(claims, description, "east", "", None, 0, b"", b"")
        grant = Enrollment(customer.host_id, key, "east", apps)
        hosts.dialed.add_tunnel(("absent", customer.number), handshake, grant, time.monotonic())
    hosts.known.apply_tunneled(*hosts.dialed.changes())


async def add_customers(gateway: InProcessGateway, numbers: Iterable[int]) -> None:
    """Give a running gateway more customers, without certificates, and wait until it has them."""
    core = gateway.core
    settings = core.settings
    entries = state_entries(numbers, settings.cluster)
    revision = await store_entries(settings, settings.state.bucket, entries)
    await until(lambda: core.store is not None and core.store.state.revision >= revision, 120)
    await core.settle()
