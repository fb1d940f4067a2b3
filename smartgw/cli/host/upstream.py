"""Turns the options for reaching the app into a `Provider`."""

import ssl
from collections.abc import Iterable, Sequence
from typing import Final, NoReturn

from smartgw.cli.host.arguments import with_defaults
from smartgw.cli.host.options import Options
from smartgw.client.errors import CommandError
from smartgw_hosts.sidecar.model_servers import ANY_DEPLOYMENT, pool_for
from smartgw_hosts.sidecar.options import (
    AppAddress,
    read_app_address,
)
from smartgw_hosts.sidecar.provider import CHECK_TIMEOUT, HeaderFile, Provider
from smartgw_hosts.sidecar.upstream import AppPool

_UPSTREAM_OPTIONS: Final = (
    "to",
    "host-header",
    "upstream-key",
    "upstream-ca",
    "upstream-check",
    "upstream-check-timeout",
    "header-file",
    "cache-salt",
    "deployment",
    "raw",
    "http2",
)


def upstream_options(options: Iterable[tuple[str, str]]) -> list[tuple[str, str]]:
    """Return those of a unit's options that say how to reach the app, in a fixed order."""
    chosen = [option for option in options if option[0] in _UPSTREAM_OPTIONS]
    return sorted(chosen, key=lambda option: option[0])


def pool_from(texts: Sequence[tuple[str, str]], serving: Provider | None = None) -> AppPool:
    """Create the pool for the result of `upstream_options`. Raises ValueError.

    Args:
        serving: The version that this process serves, whose loopback addresses apply.
    """

    def reject(message: str) -> NoReturn:
        raise ValueError(message)

    options = with_defaults(Options(usage_error=reject), texts)
    try:
        provider = provider_for(options) or reject("the app's address is missing")
    except CommandError as error:
        reject(str(error))
    address = provider.address
    if serving is not None:
        provider.loopbacks = serving.loopbacks
        if address.port != serving.address.port:
            provider.loopbacks.unsettle(address.port)
    servers = dict(options.deployment)
    return pool_for((address.host, address.port), servers, provider, http2=options.http2)


def provider_for(options: Options) -> Provider | None:
    """Return the upstream options, or None if the app's address is missing. Usage errors exit."""
    if options.to is None:
        return None
    _validate(options, options.to)
    try:
        provider = Provider(
            options.to,
            [HeaderFile(*field) for field in options.header_file],
            host_header=options.host_header,
            pinned_keys=options.upstream_key,
            ca_file=options.upstream_ca,
            check=options.upstream_check,
            check_timeout=options.upstream_check_timeout or CHECK_TIMEOUT,
            probe_host_header=not (options.raw or options.http2),
            cache_salt=options.cache_salt,
        )
    except ssl.SSLError:
        raise CommandError(
            f"--upstream-ca: {options.upstream_ca} has no PEM certificates"
        ) from None
    except OSError as error:
        reason = f"cannot read {options.upstream_ca} ({error.strerror})"
        raise CommandError(f"--upstream-ca: {reason}") from None
    except ValueError as error:
        raise CommandError(f"--header-file: {error}") from None
    return provider


def _validate(options: Options, to: AppAddress) -> None:
    """Exit with a usage error for a combination of options that cannot be honored."""
    if options.upstream_check_timeout and not options.upstream_check:
        options.usage_error("--upstream-check-timeout needs --upstream-check")
    if options.raw or options.http2:
        unsupported = {
            "--header-file": options.header_file,
            "--host-header": options.host_header,
            "--cache-salt no": not options.cache_salt,
            "--upstream-check": options.http2 and options.upstream_check,
            "an https app": to.scheme == "https",
            "a base path": to.base_path,
        }
        for name, is_set in unsupported.items():
            if is_set:
                options.usage_error(
                    f"{name} cannot be used with --{'http2' if options.http2 else 'raw'}"
                )
    urls = [url.replace(ANY_DEPLOYMENT, "x") for _, url in options.deployment]
    servers = [to, *map(read_app_address, urls)]
    https = any(server.scheme == "https" for server in servers)
    if options.upstream_key and options.upstream_ca:
        options.usage_error("--upstream-key replaces certificate verification: omit --upstream-ca")
    if (options.upstream_key or options.upstream_ca) and not https:
        options.usage_error("--upstream-key and --upstream-ca need an app with an https URL")
    # A template counts twice, because its hostname may differ from one deployment to the next.
    servers += [read_app_address(url.replace(ANY_DEPLOYMENT, "y")) for _, url in options.deployment]
    if options.header_file and https and len({(item.scheme, item.host) for item in servers}) > 1:
        options.usage_error(
            "--header-file applies to every --deployment server, so one server's key would reach "
            "another server: run a separate host for each server"
        )
