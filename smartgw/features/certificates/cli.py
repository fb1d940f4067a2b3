"""`smartgw certs`: manages ordered, uploaded and file certificates."""

import argparse
import errno
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from smartgw.base.documents import load_toml
from smartgw.base.hostnames import canonical_hostname
from smartgw.client.client import LONG_TIMEOUT, ApiClient, action, connect, print_list, segment
from smartgw.client.edits import edited_list, remove_option
from smartgw.client.errors import CommandError
from smartgw.client.files import read_file
from smartgw.client.output import print_result
from smartgw.client.parser import Command, argument
from smartgw.client.resource import Fields, Resource
from smartgw.features.certificates.advice import retry_command
from smartgw_hosts.shell import shell
from smartgw_hosts.text import read_text

if TYPE_CHECKING:
    from smartgw.client.api_types import CertificateList, CertificateResource

EXAMPLES = """\
Gateways order and renew certificates automatically from the CAs listed in acme.directories.

examples:
  smartgw certs
  smartgw certs show shop.example.com    status, last error and next attempt
  smartgw certs renew smart-app.example    renew now, with a new key
  smartgw certs upload shop.example.com --certificate shop.pem --key shop.key
  smartgw certs upload shop.example.com --no-renew --certificate shop.pem --key shop.key
  smartgw certs dns-provider smart-app.example --provider cloudflare --credentials dns.toml
  smartgw certs root > root.pem    the built-in CA's root for the base domains
  smartgw certs root shop.example.com    its root for a custom domain
  smartgw certs account    account URLs for CAA records
"""
_ROOT_SECONDS: Final = 20.0
_ROOT_POLL_SECONDS: Final = 0.25
_PATH: Final = "/api/v3/certificates"


def _list(args: argparse.Namespace) -> int:
    pages = list(connect(args).pages("/api/v3/certificates"))
    items = [item for page in pages for item in page["certificates"]]
    is_complete = all(page.get("complete", True) for page in pages)  # 0.2.0 does not say
    lines = [*_CERTIFICATES.table(items)] if items or is_complete else []
    if not is_complete:
        lines.append("some certificates may be missing, because this gateway is still reading them")
    age = pages[-1]["age_seconds"]
    result = {"certificates": items, "complete": is_complete, "age_seconds": age}
    return print_list(args, result, lines)


def _renew(args: argparse.Namespace) -> int:
    connect(args).post(f"{_PATH}/{segment(args.name)}/renew")
    text = shell(t"Renewal requested. To check its progress, run: smartgw certs show {args.name}")
    return print_result(args, {"name": args.name, "action": "renew"}, [text])


def _upload(args: argparse.Namespace) -> int:
    if args.name.startswith("*.") and args.no_renew:
        args.usage_error(
            shell(
                t"to upload a wildcard certificate without renewal, choose a NAME without dots, "
                t"and add --hostname {args.name}"
            )
        )
    if not args.no_renew and (args.hostname or args.remove_hostnames or args.listener):
        args.usage_error("--hostname, --remove-hostname and --listener require --no-renew")
    body: dict[str, Any] = {"certificate": _read_pem(args.certificate), "key": _read_pem(args.key)}
    api = connect(args)
    path = f"{_PATH}/{segment(args.name)}"
    # Replacing an upload without renewal keeps the omitted options.
    before = _unrenewed_upload(api, args.name)
    if before and not args.no_renew:
        raise CommandError(f"{args.name} is not renewed; add --no-renew, or delete it first")
    condition = {}
    if args.no_renew:
        kept = before.get("hostnames", [args.name] if "." in args.name else [])
        hostnames = edited_list("hostnames", kept, args.hostname, args.remove_hostnames)
        body = {**before, **body, "renew": False, "hostnames": hostnames}
        if args.listener is not None:
            body["listener"] = args.listener or None
        condition = {"If-Match": f'"{before["etag"]}"'} if before else {"If-None-Match": "*"}
    query = "?force=true" if args.force else ""
    result: CertificateResource = api.result(api.request("PUT", path + query, body, condition))
    names = ", ".join(result["hostnames"])
    effect = "All gateways will serve it within seconds."
    is_other_served = result.get("served_by") or result["renew"] == args.no_renew
    if is_other_served or result["state"] in ("unused", "missing"):
        effect = shell(t"To see what visitors get, run: smartgw certs show {args.name}")
    lines = [f"Uploaded the certificate for {names}. {effect}"]
    if args.no_renew:
        lines.append(f"Replace it before {result['not_after']}.")
    return print_result(args, result, lines)


def _unrenewed_upload(api: ApiClient, name: str) -> Fields:
    """Return the upload without renewal of this name, even if it is not served, or else {}."""
    with suppress(ValueError):
        name = canonical_hostname(name) if "." in name else name
    rows = api.get(_PATH, query={"renew": "false", "match": name})["certificates"]
    return next((row for row in rows if row["name"] == name and row["etag"]), None) or {}


def _ca_details(args: argparse.Namespace, **query: str) -> CertificateList:
    api = connect(args)
    if api.is_tenant():
        raise CommandError(f"certs {args.action} requires a platform token")
    # Only the JSON output includes the certificates, which can take seconds to list.
    return api.get(_PATH, query=query if args.json else {**query, "limit": 1})


def _root(args: argparse.Namespace) -> int:
    query = {"root_of": args.name} if args.name else {}
    response = _ca_details(args, **query)
    # Right after `init`, the gateway has yet to issue its first certificate.
    deadline = time.monotonic() + _ROOT_SECONDS
    while response.get("roots_pending") and time.monotonic() < deadline:
        time.sleep(_ROOT_POLL_SECONDS)
        response = _ca_details(args, **query)
    if response["roots"]:
        return print_result(args, response, "".join(response["roots"].values()).splitlines())
    if response.get("roots_pending"):
        raise CommandError(
            "the private CA has not issued its first certificate yet, so it has no root "
            "certificate; for the reason, see: smartgw certs"
        )
    if args.name:
        raise CommandError(
            f"no private root certificate exists for {args.name}; see: smartgw certs"
        )
    raise CommandError(
        "the base domains do not use the private CA, so clients need no root certificate from the "
        "gateway; for a private hostname, run: smartgw certs root HOSTNAME"
    )


def _account(args: argparse.Namespace) -> int:
    response = _ca_details(args)
    if not response["automatic"]:
        raise CommandError("no CA is configured; set acme.directories")
    lines = ["  ".join(account) for account in sorted(response["accounts"].items())]
    return print_result(args, response, lines or ["No account has been registered with a CA yet."])


def _run_dns_provider(args: argparse.Namespace) -> int:
    if args.remove and not (args.provider or args.credentials):
        connect(args).delete(_provider_path(args.name))
        text = f"Removed the DNS provider of {args.name}."
    elif args.provider and args.credentials and not args.remove:
        credentials = read_dns_credentials(args.credentials)
        set_dns_provider(connect(args), args.name, args.provider, credentials)
        text = shell(
            t"Stored the credentials. To follow the order, run: smartgw certs show {args.name}"
        )
    else:
        raise CommandError("pass either --provider NAME and --credentials FILE, or --remove")
    return print_result(args, {"name": args.name, "provider": args.provider}, [text])


def read_dns_credentials(path: Path) -> dict[str, str]:
    """Read a DNS provider's options from a TOML file. Raises CommandError."""
    try:
        fields = load_toml(read_file(path))
    except ValueError:
        fields = {}  # the parser's message could quote a secret
    if not fields or not all(isinstance(value, str) for value in fields.values()):
        raise CommandError(f'{path} must be a TOML file with lines such as: auth_token = "TOKEN"')
    return fields


def set_dns_provider(
    api: ApiClient, domain: str, provider: str, credentials: Mapping[str, str]
) -> None:
    """Store the DNS provider of a base domain."""
    body = {"provider": provider, "credentials": dict(credentials)}
    api.with_timeout(LONG_TIMEOUT).put(_provider_path(domain), body)


def _provider_path(domain: str) -> str:
    return f"{_PATH}/{segment(domain)}/dns-provider"


def _read_pem(path: Path) -> str:
    try:
        return read_text(path)
    except OSError as error:
        hint = ", or convert DER and PKCS #12 to PEM format" if error.errno == errno.EILSEQ else ""
        raise CommandError(f"cannot read {path}: {error.strerror}{hint}") from None


def _reason(certificate: CertificateResource) -> object:
    has_wildcard = any(name.startswith("*.") for name in certificate["hostnames"])
    if has_wildcard and not certificate["app_id"] and certificate["reason"] == "no_challenge":
        return "optional wildcard; needs a DNS provider or a delegated zone"
    if certificate["state"] == "untrusted":
        return (certificate["warning"] or "").partition(";")[0]
    return certificate["reason"] or ("expires soon" if certificate.get("expiring") else None)


def _detail_lines(certificate: CertificateResource) -> Iterator[str]:
    note = ", but expires soon" if certificate.get("expiring") else ""
    for label, value in (
        ("hostnames", ", ".join(certificate["hostnames"])),
        ("app", certificate["app_id"]),
        ("state", certificate["state"] + note),
        ("warning", certificate.get("warning")),
        ("source", certificate["source"]),
        ("served by", certificate.get("served_by")),
        ("renewal", "automatic" if certificate["renew"] else "manual"),
        ("listener", certificate["listener"]),
        ("expires", certificate["not_after"]),
        ("next order", certificate["next_order_at"]),
        ("ordered by", certificate["gateway"]),
        ("failures", certificate["failures"]),
        ("reason", certificate["reason"]),
        ("since", certificate["since"]),
        ("fix", certificate["hint"]),
        ("retry now", retry_command(certificate["name"], certificate["reason"] or "")),
    ):
        if value:
            yield f"{label:<12}{value}"


_CERTIFICATES: Final[Resource[CertificateResource]] = Resource(
    noun="certificate",
    path=_PATH,
    key="certificates",
    columns={
        "NAME": "name",
        "STATE": "state",
        "SOURCE": "source",
        "EXPIRES": lambda item: (item["not_after"] or "")[:10],
        "REASON": _reason,
    },
    optional=("REASON",),
    create_hint="smartgw certs upload --help",
)
COMMAND = Command(
    epilog=EXAMPLES,
    actions={
        "list": action("list certificates", run=_list),
        "show": _CERTIFICATES.show_action("show a certificate and its renewal", _detail_lines),
        "renew": action("order a new certificate now", _CERTIFICATES.name, run=_renew),
        "upload": action(
            "upload your own certificate to all gateways",
            argument("name", metavar="NAME", help="hostname, or any name with --no-renew"),
            argument(
                "--certificate",
                metavar="FILE",
                type=Path,
                required=True,
                help="PEM file with the certificate and its chain",
            ),
            argument(
                "--key",
                metavar="FILE",
                type=Path,
                required=True,
                help="PEM file with the private key",
            ),
            argument("--no-renew", action="store_true", help="serve it until you replace it"),
            argument(
                "--hostname",
                metavar="NAME",
                action="append",
                help="hostname or wildcard to add, or `*` (repeatable)",
            ),
            remove_option("--hostname", "hostnames", metavar="NAME"),
            argument("--listener", metavar="NAME", help='named listener, or "" for listen.https'),
            argument(
                "--force",
                action="store_true",
                help="replace a working certificate even if browsers may reject this one",
            ),
            run=_upload,
        ),
        "delete": _CERTIFICATES.delete_action("delete an uploaded certificate"),
        "dns-provider": action(
            "get a wildcard certificate through a DNS provider's API",
            argument("name", metavar="DOMAIN", help="base domain"),
            argument("--provider", metavar="NAME", help="provider's name, such as cloudflare"),
            argument(
                "--credentials",
                metavar="FILE",
                type=Path,
                help='TOML file with the provider\'s options, such as auth_token = "TOKEN"',
            ),
            argument("--remove", action="store_true", help="delete the stored credentials"),
            run=_run_dns_provider,
        ),
        "root": action(
            "print the root certificate of the built-in CA in PEM format",
            argument(
                "name",
                metavar="HOSTNAME",
                nargs="?",
                help="hostname that the root covers (default: the base domains)",
            ),
            run=_root,
        ),
        "account": action("show the ACME accounts", run=_account),
    },
)
