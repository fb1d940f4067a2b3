"""`smartgw zones`: shows and changes DNS zones."""

import argparse
import re
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final

from smartgw.base.wording import pluralize
from smartgw.client.client import ApiClient, ApiResponse, action, connect, response_body, segment
from smartgw.client.durations import duration_option
from smartgw.client.errors import CommandError
from smartgw.client.files import MAX_DOCUMENT_BYTES, read_file, write_file
from smartgw.client.names import already_exists
from smartgw.client.output import (
    print_lines,
    print_result,
    report,
    table,
)
from smartgw.client.parser import Command, argument
from smartgw.client.resource import Resource
from smartgw_dns.zones.declarations import DEFAULT_TTL

if TYPE_CHECKING:
    from smartgw.client.api_types import (
        AnswerChange,
        AnswerSummary,
        RRsetResource,
        ZoneSummary,
        ZoneWriteResult,
        ZoneWriteResults,
    )

EXAMPLES = """\
Every change prints the DNS answers that it affects, including those for other names. Use --dry-run
to preview a change. Changes reach every gateway within two seconds. Names are relative to the zone
unless they end with a dot, and @ is the zone apex.

examples:
  smartgw zones
  smartgw zones create example.com --nameserver ns1.example.net. --nameserver ns2.example.net.
  smartgw zones set example.com www A 192.0.2.10 192.0.2.11 --ttl 1m
  smartgw zones set example.com @ TXT '"v=spf1 -all"' --dry-run
  smartgw zones show example.com --name www
  smartgw zones diff example.com example.com.zone
  smartgw zones import example.com.zone
  smartgw zones import zones/
  smartgw zones export example.com > example.com.zone
  smartgw zones wildcard
  smartgw zones wildcard 192.0.2.10 2001:db8::10
  smartgw zones set example.com @ GATEWAYS all
  smartgw zones delete example.com www A
"""
ZONES: Final[Resource[ZoneSummary]] = Resource(
    noun="zone",
    path="/api/v3/dns/zones",
    key="zones",
    columns={
        "ZONE": "zone",
        "SERIAL": "serial",
        "RECORDS": "records",
        "CHANGED": "updated_at",
    },
    create_hint="smartgw zones create ZONE --nameserver NAME",
)
MASTER = "text/dns"
PROGRESS_SECONDS = 1.0
_DELEGATION_STEP: Final = """
Next step: delegate {zone} to the gateways, unless you only query it through the API.
If their DNS server is off, run this on each of them (in a manual setup, set dns.listen):
  smartgw gateways set-address --port dns=53
Then add these records at the DNS provider of the parent zone:
"""


_ZONE = argument("zone", metavar="ZONE", help="zone name")
_DRY_RUN = argument(
    "--dry-run", action="store_true", help="show what would change without changing anything"
)
_ORIGIN: Final = re.compile(r"^[ \t]*\$ORIGIN[ \t]+([^\s;]+)", re.IGNORECASE | re.MULTILINE)
_RECORD: Final = re.compile(r"^([^\s;$][^\s;]*)((?:[ \t]+(?:IN|\d\w*))*[ \t]+SOA\b)?", re.I | re.M)
_FILE_NAME: Final = re.compile(r"(?:db\.)?(.+?)(?:\.zone|\.db|\.dns|\.txt)?\Z")


def infer_origin(path: Path, text: str) -> str:
    """Infer a zone file's origin from its SOA record, its first $ORIGIN or its file name."""
    first = _RECORD.search(text)
    owner = first[1] if first and first[2] else "@"
    if owner.endswith("."):
        return owner
    if origins := _ORIGIN.findall(text, 0, first.start() if first else len(text)):
        return str(origins[-1]) if owner == "@" else f"{owner}.{origins[-1].lstrip('.')}"
    name_match = _FILE_NAME.match(path.name)
    return name_match[1] if name_match else path.name


class ZoneFile:
    """A zone file that is ready to upload. Raises CommandError if it cannot be read.

    Attributes:
        zone: The zone's name, which is inferred unless it is given.
        data: The file's content.
    """

    def __init__(self, path: Path, zone: str | None = None) -> None:
        self.path = path
        text = read_file(path, MAX_DOCUMENT_BYTES)
        self.data = text.encode()
        self.zone = infer_origin(path, text) if zone is None else zone

    def locate(self, error: str) -> str:
        """Prefix each line of an API error with the file's path and its line number, if any."""
        return re.sub(
            r"^(?:line (\d+): )?",
            lambda match: f"{self.path}:{match[1]}: " if match[1] else f"{self.path}: ",
            error,
            flags=re.MULTILINE,
        )


def run(args: argparse.Namespace) -> int:
    api = connect(args)
    written = api.result(_write(api, args), name=_dotted(args.zone))
    return print_result(args, written, _effects([written]))


def _wildcard(args: argparse.Namespace) -> int:
    body = {"addresses": args.addresses} if args.addresses else {}
    results: ZoneWriteResults = connect(args).put(f"/api/v3/dns/app-wildcards{_query(args)}", body)
    zones = results["zones"]
    return print_result(args, results, [*_effects(zones), *_delegation_steps(zones)])


def _delegation_steps(written: Sequence[ZoneWriteResult]) -> Iterator[str]:
    """Yield the next step for each zone that `zones wildcard` has just created."""
    for item in written:
        answers = {
            (change["name"], change["type"]): change["after"]["records"]
            for change in item["direct"]
        }
        name_servers = answers.get((item["zone"], "NS"), [])
        if item["dry_run"] or not name_servers:
            continue
        names = [record.split()[-1] for record in name_servers]
        glue = [
            record
            for name in names
            for kind in ("A", "AAAA")
            for record in answers.get((name, kind), [])
        ]
        yield from _DELEGATION_STEP.format(zone=item["zone"]).splitlines()
        yield from (f"  {record}" for record in (*name_servers, *glue))


def _write(api: ApiClient, args: argparse.Namespace) -> ApiResponse:
    path, query = _path(args.zone), _query(args)
    match args.action:
        case "create" | "set-nameservers":
            body: dict[str, object] = {"nameservers": [_dotted(name) for name in args.nameservers]}
            if args.contact:
                body["contact"] = args.contact
            if args.action != "create":
                api.get(path, name=_dotted(args.zone))  # the PUT would create a mistyped zone
                return api.request("PUT", path + query, body)
            if (answer := api.create(path + query, body)).status == 412:
                raise already_exists("zone", args.zone, "set-nameservers")
            return answer
        case "set":
            default_ttl = DEFAULT_TTL if args.type.upper() == "GATEWAYS" else 300
            body = {"ttl": default_ttl if args.ttl is None else args.ttl, "rdata": args.rdata}
            return api.request("PUT", f"{_rrset_path(args)}{query}", body)
        case "delete" if args.all and args.name is None:
            return api.request("DELETE", f"{path}{query}")
        case "delete":
            if args.all or args.type is None:
                raise CommandError(
                    "specify either a name and a record type, or --all to delete the whole zone, "
                    "which cannot be undone"
                )
            return api.request("DELETE", f"{_rrset_path(args)}{query}")
    file = ZoneFile(args.file, args.zone)
    if (answer := _send_file(api, file, query)).detail("line"):
        raise CommandError(file.locate(answer.error))
    return answer


# ---- reading ----


def _show(args: argparse.Namespace) -> int:
    api = connect(args)
    filters = {}
    if args.name is not None:
        filters["name"] = _absolute(args.name, args.zone)
    if args.type is not None:
        filters["type"] = args.type
    rrsets: list[RRsetResource] = []
    zone = _dotted(args.zone)
    for page in api.pages("/api/v3/dns/zones/{zone}/rrsets", filters, zone=zone, name=zone):
        rrsets += page["rrsets"]
    rows = [
        (rrset["name"], str(rrset["ttl"]), rrset["type"], rdata)
        for rrset in rrsets
        for rdata in rrset["rdata"]
    ]
    result = {"zone": zone, "serial": page["serial"], "rrsets": rrsets}
    return print_result(args, result, table(rows) if rows else ["no such records"])


def _export(args: argparse.Namespace) -> int:
    api = connect(args)
    path = f"{_path(args.zone)}/file"
    text = api.download(path, MASTER, name=_dotted(args.zone))
    if args.output is None:
        sys.stdout.write(text.decode())
    else:
        write_file(args.output, text)
    return 0


# ---- importing ----


def _import(args: argparse.Namespace) -> int:
    """Import zone files, reporting rejected files and continuing with the rest."""
    api = connect(args)
    paths = list(_files(args.files))
    if args.zone is not None and len(paths) != 1:
        raise CommandError("--zone can be used only with a single file")
    results: list[ZoneWriteResult] = []
    rejected = 0
    last_progress = time.monotonic()
    for number, path in enumerate(paths, 1):
        try:
            file = ZoneFile(path, args.zone)
        except CommandError as error:
            rejected += 1
            report([str(error)], sys.stderr)
            continue
        answer = _send_file(api, file, _query(args))
        while answer.status == 429:
            # Services are rate limited, so wait and retry.
            time.sleep(float(answer.headers.get("retry-after", 1)))
            answer = _send_file(api, file, _query(args))
        if answer.status in (200, 201):
            results.append(answer.body)
        elif answer.status in (400, 409, 413):
            rejected += 1
            report(file.locate(answer.error).split("\n"), sys.stderr)
        else:
            try:
                response_body(answer)
            except CommandError as error:
                progress = f" ({len(results)} of {len(paths)} imported)" if len(paths) > 1 else ""
                raise CommandError(f"{file.path}: {error}{progress}") from None
        if len(paths) > 1 and time.monotonic() > last_progress + PROGRESS_SECONDS:
            last_progress = time.monotonic()
            print(f"  {number:,} of {len(paths):,} zones", file=sys.stderr, flush=True)
    if len(paths) > 1 and not args.json:
        records = sum(item["records"] for item in results)
        summary = f"{pluralize(len(results), 'zone')} with {pluralize(records, 'record')}"
        print_lines(
            [f"{'Would import' if args.dry_run else 'Imported'} {summary}, {rejected:,} rejected"]
        )
    elif results:
        print_result(args, results[0] if len(paths) == 1 else {"zones": results}, _effects(results))
    return 1 if rejected else 0


def _files(paths: Iterable[Path]) -> Iterator[Path]:
    for path in paths:
        if path.is_dir():
            yield from sorted(item for item in path.glob("[!.]*") if item.is_file())
        else:
            yield path


def _send_file(api: ApiClient, file: ZoneFile, query: str) -> ApiResponse:
    headers = {"Content-Type": MASTER}
    return api.request("PUT", f"{_path(file.zone)}/file{query}", file.data, headers=headers)


# ---- output ----


def _effects(written: Sequence[ZoneWriteResult]) -> Iterator[str]:
    """Yield the output lines that describe the effects of a change."""
    for item in written:
        yield from (_headline(item), *_lines(item["direct"]))
        if item["indirect"]:
            yield from ("other answers that change:", *_lines(item["indirect"], messages=True))
        if not item["complete"]:
            yield "... and more"
        yield from (f"advice: {advice['message']}" for advice in item["advice"])


def _headline(item: ZoneWriteResult) -> str:
    verb = "would be" if item["dry_run"] else "is"
    if item["serial"] is None:
        return f"{item['zone']} {verb} deleted"
    state = f"serial {item['serial']}, {pluralize(item['records'], 'record')}"
    if not item["changed"]:
        return f"{item['zone']} is unchanged: {state}"
    return f"{item['zone']} {verb} at {state}"


def _lines(changes: Iterable[AnswerChange], *, messages: bool = False) -> Iterator[str]:
    for change in changes:
        if messages:
            yield f"  {change['message']}"
        before, after = change["before"], change["after"]
        removed = [line for line in _answer_lines(before) if line not in _answer_lines(after)]
        new = [line for line in _answer_lines(after) if line not in _answer_lines(before)]
        # A name outside all zones had no records, and "- REFUSED" would read as a failure.
        yield from (f"  - {line}" for line in removed if line != "REFUSED")
        yield from (f"  + {line}" for line in new)


def _answer_lines(answer: AnswerSummary) -> list[str]:
    records = answer["records"]
    status = answer["status"]
    return records if records else ["no records" if status == "NOERROR" else status]


# ---- names ----


def _path(zone: str) -> str:
    return f"{ZONES.path}/{segment(_dotted(zone))}"


def _rrset_path(args: argparse.Namespace) -> str:
    name = segment(_absolute(args.name, args.zone))
    return f"{_path(args.zone)}/rrsets/{name}/{segment(args.type)}"


def _absolute(name: str, zone: str) -> str:
    if name == "@":
        return _dotted(zone)
    if name.endswith("."):
        return name
    absolute = f"{_dotted(name.removesuffix('.@'))}{_dotted(zone).lstrip('.')}"
    if f".{name}.".lower().endswith(f".{_dotted(zone)}".lower()):
        raise CommandError(
            f"{name} has no trailing dot, so it means {absolute}; "
            f"write {name}. or spell out the full name"
        )
    return absolute


def _dotted(name: str) -> str:
    if not name:
        # Appending a dot would turn an empty name into the root, which contains every name.
        raise CommandError("a name is empty; use . for the root or @ for the zone apex")
    return name if name.endswith(".") else f"{name}."


def _query(args: argparse.Namespace) -> str:
    return "?dry_run=true" if args.action == "diff" or args.dry_run else ""


_SERVERS = (
    argument(
        "--nameserver",
        "-n",
        action="append",
        required=True,
        metavar="NAME",
        dest="nameservers",
        help="authoritative name server (repeatable)",
    ),
    argument("--contact", help="email address of the zone's administrator"),
)

COMMAND = Command(
    epilog=EXAMPLES,
    run=run,
    actions={
        "list": ZONES.list_action(),
        "show": action(
            "show a zone's records",
            _ZONE,
            argument("--name", help="filter by record name"),
            argument("--type", help="filter by record type"),
            run=_show,
        ),
        "create": action("create a zone", _DRY_RUN, _ZONE, *_SERVERS),
        "set-nameservers": action("replace a zone's name servers", _DRY_RUN, _ZONE, *_SERVERS),
        "set": action(
            "create or replace a record set",
            _DRY_RUN,
            _ZONE,
            argument("name", metavar="NAME", help="record name"),
            argument("type", metavar="TYPE", help="record type, such as A or TXT"),
            argument(
                "rdata", metavar="RDATA", nargs="+", help="record data, one argument per record"
            ),
            duration_option(
                "--ttl", "0s", "24855d", help=f"TTL (default: 5m, or {DEFAULT_TTL}s for GATEWAYS)"
            ),
        ),
        "delete": action(
            "delete records or an entire zone",
            _DRY_RUN,
            _ZONE,
            argument("name", metavar="NAME", nargs="?", help="record name"),
            argument("type", metavar="TYPE", nargs="?", help="record type (required with NAME)"),
            argument("--all", action="store_true", help="permanently delete the entire zone"),
        ),
        "import": action(
            "create or replace zones from zone files",
            _DRY_RUN,
            argument(
                "files",
                metavar="FILE",
                nargs="+",
                type=Path,
                help="zone file, or a directory of zone files",
            ),
            argument(
                "--zone",
                help=(
                    "zone name, when importing a single file (default: from its SOA record, "
                    "$ORIGIN or file name)"
                ),
            ),
            run=_import,
        ),
        "export": action(
            "export a zone as a zone file",
            _ZONE,
            argument(
                "--output",
                "-o",
                metavar="FILE",
                type=Path,
                help="write to this file instead of stdout",
            ),
            run=_export,
        ),
        "diff": action(
            "show what importing a zone file would change",
            _ZONE,
            argument("file", metavar="FILE", type=Path, help="zone file"),
        ),
        "wildcard": action(
            "point all app hostnames at the gateways with wildcard records",
            _DRY_RUN,
            argument(
                "addresses",
                metavar="ADDRESS",
                nargs="*",
                help="fixed IP address (default: the public addresses of the ready gateways)",
            ),
            run=_wildcard,
        ),
    },
)
