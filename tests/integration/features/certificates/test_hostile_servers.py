"""A customer's server controls everything that a probe of its domain receives."""

import asyncio
import ssl
from datetime import UTC, datetime
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from smartgw.features.certificates.probes.client import probe_address
from smartgw.features.certificates.probes.findings import ProbeObservation, ProbeTicket

NAME = "shop.example.com"


async def probe(response: bytes, tls: ssl.SSLContext | None = None) -> ProbeObservation:
    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(1_000)
        writer.write(response)
        writer.close()

    async with await asyncio.start_server(respond, "127.0.0.1", 0, ssl=tls) as server:
        port = server.sockets[0].getsockname()[1]
        ticket = ProbeTicket(NAME, "nonce", 1, None, https=tls is not None, port=port)
        return await probe_address(ticket, "127.0.0.1")


async def test_a_certificate_that_expires_in_the_year_zero(tmp_path: Path) -> None:
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name.from_rfc4514_string(f"CN={NAME}")
    date = datetime(2999, 1, 1, tzinfo=UTC)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, date, date)
    builder = builder.add_extension(x509.SubjectAlternativeName([x509.DNSName(NAME)]), False)
    der = builder.sign(key, hashes.SHA256()).public_bytes(Encoding.DER)
    file = tmp_path / "server.pem"
    file.write_bytes(
        ssl.DER_cert_to_PEM_cert(der.replace(b"29990101", b"00000101")).encode()
        + key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    )
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(file)
    observation = await probe(b"HTTP/1.1 404 Not Found\r\n\r\n", tls)
    assert (observation.status, observation.certificate_fits) == (404, False)


async def test_a_chunk_size_that_overflows() -> None:
    head = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"
    observation = await probe(head + b"-" + b"f" * 30 + b"\r\n{}")
    assert (observation.status, observation.gateway) == (200, None)
