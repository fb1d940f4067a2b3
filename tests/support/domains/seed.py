"""Fills an installation with custom domains, as if customers had added them earlier.

Run it on a gateway, with the folder that contains a CA's `root.pem` and `key.pem`. It writes to
NATS directly, because the rate limits for DNS queries and orders would make onboarding take hours.
"""

import asyncio
import sys
import time
from collections.abc import Iterator
from pathlib import Path

from smartgw.base.encryption import Encryptor
from smartgw.cli.config import load_config
from smartgw.features.certificates.data.records import CertificateRecord, certificate_key
from smartgw.features.changes.backup.client import connect
from smartgw.features.domains.lifecycle import DAY, ClaimState
from smartgw.features.domains.proofs import PROVEN, DomainProof
from smartgw.features.domains.records import ClusterCheck, DomainClaim
from smartgw.features.kinds import load_kinds
from smartgw.settings.keys import load_encryptor
from smartgw.state.buckets import BucketKind
from smartgw.state.kinds import encode, key_of
from smartgw_certs.local import LocalCa

APP = "shop"
TOKEN = "k5h2m7q4x6w3t2r7n5p4b6c3d2f7g5j4"
"""All claims share a token, so that one wildcard DNS record serves a whole group."""
GROUPS = {"live": 9_000, "no-record": 400, "wrong-record": 300, "wrong-address": 300}
"""The number of domains below `GROUP.example.org`."""
_PROOFS = {"live": DomainProof.CNAME, "wrong-address": DomainProof.TXT}


def domains(group: str) -> list[str]:
    return [f"shop{number}.{group}.example.org" for number in range(GROUPS[group])]


def _claims(now: float) -> Iterator[DomainClaim]:
    for group in GROUPS:
        proof = _PROOFS.get(group)
        since = now - DAY / 2 if proof else now
        for domain in domains(group):
            yield DomainClaim(
                domain,
                APP,
                TOKEN,
                ClaimState.ACTIVE if proof else ClaimState.PENDING,
                mapped=True,
                since=since,
                requested_at=since,
                proof=proof,
                zone="example.org",
                checks=(("main", ClusterCheck(since, proof, PROVEN)),) if proof else (),
                labels=(("customer", domain),),
            )


def _certificate(domain: str, ca: LocalCa, encryptor: Encryptor) -> CertificateRecord:
    issued_at = time.time() - DAY / 2
    chain, key = ca.sign([domain], issued_at)
    return CertificateRecord(
        (domain,),
        chain.decode(),
        encryptor.seal(certificate_key(domain), key),
        not_before=int(issued_at),
        not_after=int(issued_at + 89 * DAY),
        uploaded=True,
    )


async def _seed(ca_folder: Path) -> None:
    ca = LocalCa((ca_folder / "root.pem").read_bytes(), (ca_folder / "key.pem").read_bytes())
    path = Path("/var/lib/smartgw/smartgw.toml")
    settings = load_config(path, {})
    encryptor = load_encryptor(settings)
    assert encryptor is not None
    async with connect(settings, path) as client:
        for domain in domains("live"):
            record = _certificate(domain, ca, encryptor)
            await client.put(BucketKind.CERTS, certificate_key(domain), record.encode(), b"")
        for claim in _claims(time.time()):
            await client.put(BucketKind.STATE, key_of(claim), encode(claim), b"")


if __name__ == "__main__":
    load_kinds()
    asyncio.run(_seed(Path(sys.argv[1])))
