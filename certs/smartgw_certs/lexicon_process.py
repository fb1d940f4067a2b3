"""The process that runs one request of `dns_provider.DnsProvider`.

It reads the request as JSON. On failure, it prints the reason and exits with status 1.
"""

import argparse
import contextlib
import json
import sys
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

_TTL: Final = 3_600
"""The default of dns-lexicon, which every provider accepts. CAs cache records only briefly."""
_UNSUPPORTED: Final = ("auto", "localzone")
"""`auto` guesses the provider, and `localzone` writes to a file on the gateway's machine."""


class _Rejected(Exception):
    """The request is invalid. The message is safe to show."""


def _load_provider(name: str, options: Mapping[str, str], zone: str) -> Callable[[], Any]:
    """Return a function that creates the provider. Raises _Rejected."""
    # The public `Client` is not used, because it downloads the public suffix list to guess the
    # zone, which we already know.
    try:
        from lexicon._private.discovery import (
            find_missing_extras,
            find_providers,
            load_provider_module,
        )
        from lexicon.config import ConfigResolver
    except ImportError:
        raise _Rejected(
            "dns-lexicon is not installed; install every gateway with ./install"
        ) from None
    available = [provider for provider in find_providers() if provider not in _UNSUPPORTED]
    if name not in available:
        raise _Rejected(f"unknown DNS provider {name!r}; choose from: {', '.join(available)}")
    if find_missing_extras(name):
        raise _Rejected(
            f"{name} needs more packages; add 'dns-lexicon[{name}]' on every gateway, as "
            "described in docs/start/install.md#add-python-packages"
        )
    provider_class = load_provider_module(name).Provider
    parser = argparse.ArgumentParser(add_help=False)
    provider_class.configure_parser(parser)
    known = vars(parser.parse_args([]))
    if not options or not options.keys() <= known.keys():
        # An unknown option is not named, because it could be a misplaced secret.
        raise _Rejected(f"the credentials for {name} must use these fields: {', '.join(known)}")
    defaults = {option: default for option, default in known.items() if default}
    values = {"provider_name": name, "domain": zone, "ttl": _TTL, name: {**defaults, **options}}
    config = ConfigResolver().with_dict(values)  # type: ignore[no-untyped-call]
    return partial(provider_class, config)


def _run(request: Mapping[str, Any]) -> None:
    zone = request.get("zone", "")
    create_provider = _load_provider(request["provider"], request["options"], zone)
    if not zone:
        return
    provider = create_provider()
    provider.authenticate()
    try:
        for value in request.get("remove", ()):
            provider.delete_record(rtype="TXT", name=request["name"], content=value)
        for value in request.get("add", ()):
            provider.create_record("TXT", request["name"], value)
    finally:
        provider.cleanup()


def main() -> int:
    request = json.load(sys.stdin)
    try:
        with contextlib.redirect_stdout(sys.stderr):
            _run(request)
    except _Rejected as error:
        print(error)
    except Exception as error:
        # The message is left out, because some providers put credentials in their URLs.
        status = getattr(getattr(error, "response", None), "status_code", None)
        reason = type(error).__name__ if status is None else f"HTTP {status}"
        print(f"the request to {request['provider']} for {request.get('zone')} failed ({reason})")
    else:
        return 0
    return 1


if __name__ == "__main__":
    sys.exit(main())
