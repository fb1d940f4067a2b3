"""Connects many TLS clients at once, and prints the error of each one that gets no response."""

import argparse
import asyncio
import ssl

_TIMEOUT_SECONDS = 30


async def _fetch(address: str, hostname: str, tls: ssl.SSLContext, ready: asyncio.Barrier) -> None:
    try:
        reader, writer = await asyncio.open_connection(address, 443)
    finally:
        await ready.wait()  # Otherwise, early handshakes could finish before the last one begins.
    try:
        await writer.start_tls(tls, server_hostname=hostname)
        writer.write(f"GET / HTTP/1.1\r\nHost: {hostname}\r\nConnection: close\r\n\r\n".encode())
        head = await reader.readuntil(b"\r\n\r\n")
        if not head.startswith(b"HTTP/1.1 200 "):
            raise ValueError(head)
    finally:
        writer.transport.abort()


async def _burst(address: str, hostname: str, clients: int) -> None:
    # The other clients verify certificates. Here, that would only take CPU time from the gateway.
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.check_hostname = False
    tls.verify_mode = ssl.CERT_NONE
    ready = asyncio.Barrier(clients)
    fetches = [
        asyncio.wait_for(_fetch(address, hostname, tls, ready), _TIMEOUT_SECONDS)
        for _ in range(clients)
    ]
    for error in await asyncio.gather(*fetches, return_exceptions=True):
        if error is not None:
            print(repr(error))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("address")
    parser.add_argument("hostname")
    parser.add_argument("clients", type=int)
    options = parser.parse_args()
    asyncio.run(_burst(options.address, options.hostname, options.clients))


if __name__ == "__main__":
    main()
