"""Checks an app once, and says how to fix what is wrong with it."""

import asyncio
import socket
import ssl
from contextlib import closing, suppress
from dataclasses import dataclass

from smartgw_hosts.pinned_tls import key_hash, unverified_tls
from smartgw_hosts.protocol.addresses import Address
from smartgw_hosts.protocol.messages import APP_UNRESPONSIVE
from smartgw_hosts.sidecar.checks import (
    UNTRUSTED_CERTIFICATE_FIX,
    KeyMismatch,
    health_failure,
    host_header_advice,
)
from smartgw_hosts.sidecar.options import format_pinned_key
from smartgw_hosts.sidecar.provider import Provider
from smartgw_hosts.sidecar.upstream import AppPool, speaks_http2


@dataclass(frozen=True, slots=True)
class CheckResult:
    """The result of one step. The step failed if `fix` is not empty. A `warning` is no failure."""

    name: str
    text: str
    fix: str = ""
    warning: str = ""


async def check_app(provider: Provider, *, http2: bool) -> CheckResult:
    """Check that the app accepts connections and passes its health check."""
    to = provider.address
    pool = AppPool(to.host, to.port, provider=provider)
    pool.logs_state = False  # the caller reports the result
    text = f"{to} accepts connections"
    warnings: list[str] = []
    try:
        reader = asyncio.StreamReader()
        transport, _protocol = await pool.dial(lambda: asyncio.StreamReaderProtocol(reader))
        with closing(transport):
            if http2 and not await speaks_http2(reader, transport):
                fix = "omit --http2, or enable cleartext HTTP/2 (h2c) in the app"
                return CheckResult("app", f"{to} does not support HTTP/2", fix)
        if provider.check is not None and (
            failure := await health_failure(pool.dial, provider, warnings.append)
        ):
            fix = "fix the app, or correct --upstream-check"
            if failure.reason == APP_UNRESPONSIVE:
                fix = "fix the app, or raise --upstream-check-timeout"
            return CheckResult("app", f"{to} {failure.text}", fix)
        # Not a failure, because the app may be configured to allow its public hostname.
        if provider.probes_host_header and (
            advice := await host_header_advice(pool.dial, provider)
        ):
            text += f", but {advice}"
    except ssl.SSLCertVerificationError as error:
        problem = f"{to} has no valid certificate ({error.verify_message})"
        return CheckResult("app", problem, await _certificate_fix(to))
    except KeyMismatch as error:
        fix = "if the key was replaced on purpose, update --upstream-key"
        return CheckResult("app", f"{to} {error}", fix)
    except ssl.SSLError as error:
        problem = f"the TLS handshake with {to} failed ({error.reason})"
        return CheckResult(
            "app", problem, f"if the app does not use TLS, use http://{to.authority}"
        )
    except socket.gaierror as error:
        problem = f"the hostname of {to} does not resolve ({error.strerror})"
        return CheckResult("app", problem, "correct the URL, or add the hostname to DNS")
    except PermissionError:
        return CheckResult("app", f"permission denied for {to}", "give this user access to it")
    except OSError:
        return CheckResult("app", f"cannot connect to {to}", "start the app, or correct its URL")
    return CheckResult("app", text, warning=f"{to} {warnings[0]}" if warnings else "")


async def _certificate_fix(to: Address) -> str:
    """Return how to trust the app's certificate, including the pin for the key it presents."""
    key = None
    with suppress(OSError):
        async with asyncio.timeout(5):
            _, writer = await asyncio.open_connection(to.host, to.port, ssl=unverified_tls())
        if not writer.is_closing():
            key = key_hash(writer.get_extra_info("ssl_object"))
        writer.transport.abort()
    if key is None:
        return UNTRUSTED_CERTIFICATE_FIX
    return (
        "if the certificate is for the hostname in the URL, name its CA with --upstream-ca; "
        "otherwise, if you are sure that this server is your app, pin its key:\n\n"
        f"--upstream-key {format_pinned_key(key)}"
    )
