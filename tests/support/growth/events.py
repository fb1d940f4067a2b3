"""Clients that cause one event each, with input that never repeats, and return the outcome.

Every event has its own connection, so it also shows what a connection leaves behind.
"""

import itertools
import json
import os
import re
import secrets
import socket
import ssl
import time
from collections.abc import Callable, Iterable
from fnmatch import fnmatchcase
from functools import cache

import dns.edns
import dns.message
import dns.rcode
import hpack

from smartgw.control.health.heartbeat import MAX_BYTES, GatewayReport, subject_of
from smartgw_hosts.protocol import challenge, messages
from smartgw_hosts.protocol.addresses import MAX_ADDRESS_CHARACTERS
from smartgw_hosts.protocol.identity import Identity, encode64
from smartgw_hosts.protocol.messages import Description, Message, MessageKind
from smartgw_hosts.tunnel import handshake
from tests.support.clients import http2_frames as frames
from tests.support.clients.raw_http import Downstream, RawResponse
from tests.support.clients.raw_peer import Forwarder, cluster_key
from tests.support.clients.tls import TlsDownstream, client_context
from tests.support.gateways.gateway import BASE_DOMAIN, identity_of, wait_until
from tests.support.growth.site import ANNOUNCING_HOST, API, DIALING_HOSTS, DIRECT, Site
from tests.support.processes.resources import metrics
from tests.support.processes.servers import WAIT_TIMEOUT

NATS_BATCH = 50
"""Messages that are published together. The gateway's queues hold them all."""
MAX_URI = 8_000
MAX_HEADER = 16_000
_DIALING_HOSTS = itertools.cycle(DIALING_HOSTS)
_UNSIGNED = b"smartgw1 " + b"A" * 86 + b"\n"


def text(length: int) -> str:
    """Return unique text that is valid as base64url, in IDs, in hostnames and in headers."""
    return secrets.token_hex(length)[:length]


def long_name(suffix: str = BASE_DOMAIN, length: int = 253) -> str:
    """Return a unique hostname of this length."""
    labels = re.findall(".{1,50}", text(length))
    return ".".join(labels)[: length - len(suffix) - 1].rstrip(".") + f".{suffix}"


def long_path(prefix: str = "/") -> str:
    """Return a unique request target of about the maximum length."""
    return f"{prefix}{text(MAX_URI // 2)}?q={text(MAX_URI // 2)}"


def long_key(message_bytes: int) -> str:
    """Return an invalid public key that nearly fills a message of this size."""
    return f"ed25519:{text(message_bytes - 512)}"


# ---- HTTP and TLS ----


@cache
def _tls_context(protocol: str, version: ssl.TLSVersion) -> ssl.SSLContext:
    context = client_context(protocol)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.maximum_version = version
    if version == ssl.TLSVersion.TLSv1_2:
        context.options |= ssl.OP_NO_TICKET  # asks the server to store the session
    return context


def _connect(
    site: Site,
    listener: str,
    name: str = "",
    protocol: str = "http/1.1",
    version: ssl.TLSVersion = ssl.TLSVersion.TLSv1_3,
) -> Downstream:
    if listener not in ("listen.https", "listen.peers"):
        return Downstream(site.address(listener))
    return TlsDownstream(site.address(listener), name, context=_tls_context(protocol, version))


def _exchange(
    client: Downstream, request_line: str, hostname: str, headers: Iterable[str], body: bytes = b""
) -> RawResponse:
    lines = [f"{request_line} HTTP/1.1", f"Host: {hostname}", *headers]
    if not request_line.startswith("GET"):
        lines.append(f"Content-Length: {len(body)}")
    client.send("\r\n".join(lines).encode(), b"\r\n\r\n", body)
    return client.read_response()


def _outcome(response: RawResponse) -> str:
    """Return the status, followed by the reason if the response has one."""
    reason = re.search(rb'"reason": ?"(\w+)"', response.body)
    return f"{response.status} {reason[1].decode()}" if reason else str(response.status)


def http(
    site: Site, listener: str, hostname: str, request_line: str, *headers: str, body: bytes = b""
) -> str:
    """Send an HTTP/1.1 request."""
    with _connect(site, listener, hostname) as client:
        return _outcome(_exchange(client, request_line, hostname, headers, body))


def page(site: Site, listener: str, hostname: str, *headers: str, prefix: str = "/") -> str:
    """Request a page, with unique values in all the headers that a proxy may interpret."""
    common = (
        f"Accept-Encoding: gzip, {text(4_000)}",
        f"Accept: text/{text(2_000)}",
        f"Cookie: {text(20)}={text(4_000)}",
        f"User-Agent: {text(2_000)}",
        f"Origin: https://{long_name()}",
        f"X-Forwarded-For: {text(2_000)}",
        f"X-Request-Id: {text(100)}",
        f"X-{text(2_000)}: 1",
    )
    return http(site, listener, hostname, f"GET {long_path(prefix)}", *common, *headers)


def bearer(prefix: str = "") -> str:
    """Return a header with an invalid token of about the maximum length."""
    return f"Authorization: Bearer {prefix}{text(MAX_HEADER)}"


def http2(site: Site, listener: str, hostname: str) -> str:
    """Send an HTTP/2 request, in raw frames because a client library would take much longer."""
    headers = {
        ":method": "GET",
        ":scheme": "https" if listener == "listen.https" else "http",
        ":authority": hostname,
        ":path": long_path(),
        f"x-{text(2_000)}": text(4_000),
    }
    block = b"".join(frames.literal(key.encode(), value.encode()) for key, value in headers.items())
    with _connect(site, listener, DIRECT, "h2") as client:
        client.send(
            frames.PREFACE,
            frames.frame(frames.SETTINGS, 0, 0),
            frames.frame(frames.HEADERS, frames.END_STREAM | frames.END_HEADERS, 1, block),
        )
        while head := client.read_exactly(9):
            payload = client.read_exactly(int.from_bytes(head[:3]))
            if head[3] == frames.HEADERS:
                return dict(hpack.Decoder().decode(payload, raw=True))[b":status"].decode()
    return "closed"


def tls_handshake(site: Site, listener: str, name: str, version: ssl.TLSVersion) -> str:
    """Complete a handshake, and close properly, because OpenSSL drops the session otherwise."""
    try:
        client = _connect(site, listener, name, version=version)
    except ssl.SSLError:
        return "refused"
    with client:
        assert isinstance(client.socket, ssl.SSLSocket)
        negotiated = client.socket.version()
        client.socket.unwrap()
        return str(negotiated)


def websocket(site: Site, listener: str, hostname: str) -> str:
    """Open a WebSocket, and wait until the app has echoed a frame and closed it."""
    headers = (
        "Connection: Upgrade",
        "Upgrade: websocket",
        "Sec-WebSocket-Version: 13",
        f"Sec-WebSocket-Key: {text(21)}A==",
    )
    with _connect(site, listener, hostname) as client:
        response = _exchange(client, f"GET /{text(100)}", hostname, headers)
        assert response.status == 101, response
        client.send(b"\x88\x00")
        return "echoed" if client.read_to_end() == b"\x88\x00" else "silent"


def forward(site: Site) -> str:
    """Authenticate as a gateway of another cluster, and forward a request."""
    with Forwarder(site.address("listen.peers"), tls=True) as peer:
        return _outcome(peer.open().forward("direct", DIRECT, long_path()))


# ---- hosts ----


def _announcement(host_id: str, identity: Identity, address: str, app: str) -> Message:
    description = Description(address, (app,), identity.public_key, 100, text(64), text(64))
    now_ms = time.time_ns() // 1_000_000
    return Message(MessageKind.ANNOUNCE, host_id, time.time_ns() // 1000, 1, now_ms, description)


def _stranger() -> tuple[Message, Identity]:
    """Return a valid announcement of a host that is not enrolled, and its key."""
    identity = Identity.from_seed(os.urandom(32))
    address = f"http://{long_name()}:8000"[:MAX_ADDRESS_CHARACTERS]
    return _announcement(text(60), identity, address, text(60)), identity


def _tunnel_request(
    site: Site, listener: str, method: str, body: Callable[[handshake.Greeting], bytes]
) -> str:
    path = handshake.PATH.decode()
    upgrade = ("Connection: Upgrade", f"Upgrade: {handshake.PROTOCOL.decode()}")
    with _connect(site, listener, protocol="smartgw-host/1") as client:
        greeting = handshake.read_greeting(_exchange(client, f"GET {path}", "127.0.0.1", ()).body)
        headers = upgrade if method == "POST" else ()
        return _outcome(_exchange(client, f"{method} {path}", "127.0.0.1", headers, body(greeting)))


def check_in_with_long_key(site: Site, listener: str) -> str:
    """Check in as a host, with an invalid key that fills the message."""
    document = {"cluster": "c1", "nonce": "", "pins": [long_key(handshake.MAX_HANDSHAKE_BYTES)]}
    return _tunnel_request(
        site, listener, "PUT", lambda _: _UNSIGNED + json.dumps(document).encode()
    )


def join_with_wrong_token(site: Site, listener: str) -> str:
    """Try to open a tunnel with a new key, valid pins and a join token that does not exist."""
    identity = Identity.from_seed(os.urandom(32))
    message = _announcement(text(60), identity, "http://127.0.0.1:1", text(60))
    pins = [Identity.from_seed(os.urandom(32)).public_key for _ in range(handshake.MAX_PINS)]

    def body(greeting: handshake.Greeting) -> bytes:
        return handshake.encode_handshake(message, greeting, identity, text(6_000), pins)

    return _tunnel_request(site, listener, "POST", body)


def open_tunnel(site: Site, listener: str) -> str:
    """Open a tunnel as a new process of an enrolled host, and drop it."""
    host_id = next(_DIALING_HOSTS)
    identity = identity_of(host_id)
    message = _announcement(host_id, identity, "http://127.0.0.1:1", "spare")
    return _tunnel_request(
        site,
        listener,
        "POST",
        lambda greeting: handshake.encode_handshake(message, greeting, identity),
    )


def challenge_host(site: Site, listener: str, key: str = "") -> str:
    """Challenge a direct host as a stranger. By default, the key is valid but not the host's."""
    document = {
        "nonce": encode64(os.urandom(challenge.NONCE_BYTES)),
        "gateway": text(60),
        "cluster": "c1",
        "host": text(60),
        "address": f"http://{long_name()}:8000",
        "key": key or Identity.from_seed(os.urandom(32)).public_key.text,
        "issued": time.time_ns() // 1_000_000,
    }
    request_line = f"POST {challenge.PATH.decode()}"
    body = json.dumps(document).encode()
    return http(site, listener, "host", request_line, "Content-Type: application/json", body=body)


# ---- DNS ----


def _dns_query(suffix: str) -> bytes:
    cookie = dns.edns.GenericOption(dns.edns.OptionType.COOKIE, os.urandom(8))
    return dns.message.make_query(long_name(suffix), "A", use_edns=0, options=[cookie]).to_wire()


def _dns_outcome(response: bytes) -> str:
    return dns.rcode.to_text(dns.rcode.Rcode(response[3] & 0x0F))


def dns_over_udp(site: Site, listener: str, suffix: str) -> str:
    """Query a unique name under `suffix`."""
    with socket.socket(type=socket.SOCK_DGRAM) as client:
        client.settimeout(WAIT_TIMEOUT)
        client.sendto(_dns_query(suffix), site.address(listener))
        return _dns_outcome(client.recv(4096))


def dns_over_tcp(site: Site, listener: str, suffix: str) -> str:
    """Query a unique name under `suffix`."""
    query = _dns_query(suffix)
    with _connect(site, listener) as client:
        client.send(len(query).to_bytes(2), query)
        return _dns_outcome(client.read_exactly(int.from_bytes(client.read_exactly(2))))


def dns_over_https(site: Site, listener: str, suffix: str) -> str:
    """Query a unique name under `suffix`."""
    headers = (f"Authorization: Bearer {site.token}", "Content-Type: application/dns-message")
    with _connect(site, listener, API) as client:
        response = _exchange(client, "POST /dns-query", API, headers, _dns_query(suffix))
    return _dns_outcome(response.body) if response.status == 200 else _outcome(response)


# ---- NATS ----


def _rejections(site: Site, reason: str) -> float:
    return metrics(site.gateway)[f'smartgw_discovery_messages_rejected_total{{reason="{reason}"}}']


def announce_long_keys(site: Site, _: str) -> str:
    """Publish a batch of hosts' messages, each with an invalid key that fills it."""
    expected = _rejections(site, "bad_key") + NATS_BATCH
    for _number in range(NATS_BATCH):
        message = _stranger()[0]
        key = long_key(messages.MAX_PAYLOAD_BYTES - 512)
        payload = _UNSIGNED + json.dumps(messages.message_to_json(message) | {"key": key}).encode()
        site.cluster.publisher.publish(f"smartgw.c1.host.{message.host_id}.announce", payload)
    wait_until(lambda: _rejections(site, "bad_key") == expected)
    return "rejected"


def announce_strangers(site: Site, _: str) -> str:
    """Publish a batch of valid messages from hosts that are not enrolled.

    The gateway lists such hosts until it has no room for more.
    """
    turned_away = _rejections(site, "too_many")
    for _number in range(NATS_BATCH):
        message, identity = _stranger()
        site.cluster.publisher.publish(*messages.encode(message, "c1", identity))
    announce_changes(site, count=1)  # Messages are handled in order.
    is_listed = site.gateway.state(message.host_id) == "provisional"
    return "not served" if is_listed or _rejections(site, "too_many") > turned_away else "unnoticed"


def announce_changes(site: Site, _: str = "", count: int = NATS_BATCH) -> str:
    """Publish messages from an enrolled host, each with a new version and region."""
    identity = identity_of(ANNOUNCING_HOST)
    for _number in range(count):
        message = _announcement(ANNOUNCING_HOST, identity, "http://127.0.0.1:1", "spare")
        site.cluster.publisher.publish(*messages.encode(message, "c1", identity))
    wait_until(lambda: site.gateway.host_record(ANNOUNCING_HOST).get("boot") == message.boot)
    return "recorded"


def _publish_report(site: Site) -> str:
    """Publish a report of a gateway in another cluster, and return its unique version."""
    report = GatewayReport(
        gateway="other",
        cluster="c2",
        version=text(200),
        revision=1 << 30,
        bucket=site.gateway.bucket,
        mode="live",
        leaving=False,
        problems=(),
        peer_url=f"https://{long_name()}",
    )
    site.cluster.publisher.publish(subject_of("c2", "other"), report.encode(cluster_key("c2")))
    return report.version


def report(site: Site, _: str, *, forged: bool = False) -> str:
    """Publish a batch of reports, and wait until the gateway shows one that followed them."""
    for _number in range(NATS_BATCH):
        if forged:
            site.cluster.publisher.publish(subject_of("c2", text(60)), text(MAX_BYTES).encode())
        else:
            _publish_report(site)
    version = _publish_report(site)
    wait_until(lambda: version in json.dumps(site.call("GET", "gateways")))
    return "handled"


def unexpected_replies(site: Site, pattern: str) -> str:
    """Publish a batch of large messages to each subscription that matches `pattern`.

    The gateway ignores them silently, so only the NATS server can confirm their delivery.
    """
    before = {
        subject: count
        for subject, count in site.subscriptions().items()
        if fnmatchcase(subject, pattern)
    }
    for subject in before:
        for _ in range(NATS_BATCH):
            site.cluster.publisher.publish(subject.replace("*", text(200)), text(60_000).encode())
    site.cluster.publisher.flush()
    after = site.subscriptions()
    delivered = min(after[subject] - count for subject, count in before.items())
    return "delivered" if delivered >= NATS_BATCH else "lost"
