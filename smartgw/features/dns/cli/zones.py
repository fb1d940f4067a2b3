"""`smartgw zones`: shows and changes DNS zones (12.4, 8.6)."""

import argparse
import re
import sys
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain
from pathlib import Path
from typing import Any

from smartgw.base.errors import counted
from smartgw.cli.client import (
    GATEWAY,
    WHERE,
    ApiAnswer,
    ApiClient,
    action,
    connect,
    done,
    print_list,
    segment,
)
from smartgw.cli.errors import CommandError
from smartgw.cli.output import MAX_ROWS, clean, duration, listing, print_result, show, table
from smartgw.cli.parser import Command, argument
from smartgw.features.dns.cli import dnssec
from smartgw_dns.zones.provider_files import apex_of

EXAMPLES = f"""\
Every change prints the DNS answers that it affects, including those for other names. Use --dry-run
to preview a change. Changes reach every gateway within two seconds. Names are relative to the zone
unless they end with a dot, and @ is the zone apex.

{WHERE}
examples:
  smartgw zones
  smartgw zones create example.com --nameserver ns1.example.net. --nameserver ns2.example.net.
  smartgw zones set example.com www A 192.0.2.10 192.0.2.11 --ttl 60
  smartgw zones set example.com @ TXT '"v=spf1 -all"' --dry-run
  smartgw zones show example.com --name www
  smartgw zones diff example.com example.com.zone
  smartgw zones import example.com.zone
  smartgw zones import zones/
  smartgw zones export example.com > example.com.zone
  smartgw zones wildcard 192.0.2.10 2001:db8::10
  smartgw zones delete example.com www A
  smartgw zones sign example.com
  smartgw zones check example.com
"""
ZONES = "/api/v3/dns/zones"
MASTER = "text/dns"
PROGRESS_SECONDS = 1.0
_ORIGIN = re.compile(rb"^\s*\$ORIGIN\s+([!-~]+)", re.IGNORECASE | re.MULTILINE)
_RECORD = re.compile(rb"^[^\s;$]", re.MULTILINE)
_FILE_NAME = re.compile(r"(?:db\.)?(.+?)(?:\.zone|\.db|\.dns|\.txt)?\Z")


_ZONE = argument("zone", metavar="ZONE", help="zone name")
_DRY_RUN = argument(
    "--dry-run", action="store_true", help="show what would change without changing anything"
)


def run(args: argparse.Namespace) -> int:
    api = connect(args)
    if args.action in dnssec.ACTIONS:
        return dnssec.run(api, _dotted(args.zone), _path(args.zone), args)
    match args.action:
        case "list" | "show" | "export":
            {"list": _list, "show": _show, "export": _export}[args.action](api, args)
            return api.report_absent("zones")
        case "import":
            return _import(api, args)
        case "wildcard":
            body = {"addresses": args.addresses}
            path = f"/api/v3/dns/app-wildcards{_query(args)}"
            told = api.put(path, body)
            return print_result(args, told, _effects(told["zones"]))
    written = api.result(_write(api, args), name=_dotted(args.zone))
    return print_result(args, written, _effects([written]))


def _write(api: ApiClient, args: argparse.Namespace) -> ApiAnswer:
    path, query = _path(args.zone), _query(args)
    match args.action:
        case "create":
            body: dict[str, object] = {"nameservers": [_dotted(name) for name in args.nameservers]}
            if args.contact:
                body["contact"] = args.contact
            return api.request("PUT", f"{path}{query}", body)
        case "set":
            body = {"ttl": args.ttl, "rdata": args.rdata}
            return api.request("PUT", f"{_place(args)}{query}", body)
        case "delete" if args.name is None:
            if args.force:
                query += "&force=true" if query else "?force=true"
            return dnssec.advised(api.request("DELETE", f"{path}{query}"), args.zone)
        case "delete":
            if args.type is None:
                raise CommandError(
                    "specify a record type after the name, or omit both to delete the whole zone"
                )
            return api.request("DELETE", f"{_place(args)}{query}")
    return _send_file(api, args.zone, _read(args.file), query)


# ---- reading ----


def _list(api: ApiClient, args: argparse.Namespace) -> None:
    found = api.list_all(ZONES, "zones")
    print_list(args, found, _table(found["zones"]))


def _table(zones: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    columns = {"ZONE": "zone", "SERIAL": "serial", "RECORDS": "records", "CHANGED": "updated_at"}
    if any(zone.get("dnssec", "unsigned") != "unsigned" for zone in zones):
        columns["DNSSEC"] = "dnssec"
    rows = [[str(zone[member]) for member in columns.values()] for zone in zones]
    nothing = "No zones. To create one, run: smartgw zones create ZONE --nameserver NAME"
    yield from listing([*columns], rows, nothing)
    copies = [(zone["zone"], one) for zone in zones for one in zone.get("secondaries", ())]
    if copies:
        copies.sort(key=lambda copy: copy[1]["behind_seconds"] is None)
        rows = [
            [zone, one["address"], str(one["serial"] or "-"), _lag(one)] for zone, one in copies
        ]
        yield from ("", *listing(("ZONE", "SECONDARY", "SERIAL", "STATE"), rows, ""))


def _lag(secondary: Mapping[str, Any]) -> str:
    behind, last = secondary["behind_seconds"], secondary["last_transfer"]
    state = "current" if behind is None else f"behind for {duration(behind)}"
    transfer = last and f"{last['kind'].upper()} {duration(last['age_seconds'])} ago"
    return "; ".join(filter(None, (state, secondary["error"], transfer)))


def _show(api: ApiClient, args: argparse.Namespace) -> None:
    wanted = {}
    if args.name is not None:
        wanted["name"] = _absolute(args.name, args.zone)
    if args.type is not None:
        wanted["type"] = args.type
    rrsets: list[dict[str, Any]] = []

    for page in api.pages(f"{_path(args.zone)}/rrsets", wanted, name=_dotted(args.zone)):
        rrsets += page["rrsets"]
        if len(rrsets) > MAX_ROWS and not args.json:
            break
    rows = [
        (rrset["name"], str(rrset["ttl"]), rrset["type"], rdata)
        for rrset in rrsets[:MAX_ROWS]
        for rdata in rrset["rdata"]
    ]
    more = [f"... and more; smartgw zones export {args.zone}"] if len(rrsets) > MAX_ROWS else []
    found = {"zone": _dotted(args.zone), "serial": page["serial"], "rrsets": rrsets}
    print_result(args, found, chain(table(rows) if rows else ["no such records"], more))


def _export(api: ApiClient, args: argparse.Namespace) -> None:
    path = f"{_path(args.zone)}/file{'?signed=true' if args.signed else ''}"
    text: bytes = api.get(path, headers={"Accept": MASTER}, name=_dotted(args.zone))
    try:
        if args.output is not None:
            args.output.write_bytes(text)
        else:
            sys.stdout.write(text.decode())
    except OSError as error:
        raise CommandError(f"{args.output}: {error.strerror}") from None


# ---- importing ----


def _import(api: ApiClient, args: argparse.Namespace) -> int:
    """Import zone files, reporting rejected files and continuing with the rest."""
    files = list(_files(args.files))
    if args.zone is not None and len(files) != 1:
        raise CommandError("--zone can be used only with a single file")
    told: list[dict[str, Any]] = []
    refused = 0
    since = time.monotonic()
    for number, path in enumerate(files, 1):
        data = _read(path)
        zone = args.zone or zone_of(path, data)
        answer = _send_file(api, zone, data, _query(args))
        while answer.status == 429:
            # Services are rate limited, so wait and retry.
            time.sleep(float(answer.fields.get("retry-after", 1)))
            answer = _send_file(api, zone, data, _query(args))
        if answer.status in (200, 201):
            told.append(answer.body)
        elif answer.status in (400, 409, 413):
            refused += 1
            line = answer.detail("line")
            where = f"{path}:{line}" if line else str(path)
            text = re.sub(r"^line \d+: ", "", answer.error)
            print(clean(f"{where}: {text}"), file=sys.stderr)
        else:
            try:
                done(answer)
            except CommandError as error:
                before = f" ({len(told)} of {len(files)} imported)" if len(files) > 1 else ""
                raise CommandError(f"{path}: {error}{before}") from None
        if len(files) > 1 and time.monotonic() > since + PROGRESS_SECONDS:
            since = time.monotonic()
            print(f"  {number:,} of {len(files):,} zones", file=sys.stderr, flush=True)
    if len(files) > 1 and not args.json:
        records = sum(one["records"] for one in told)
        made = f"{counted(len(told), 'zone')} with {counted(records, 'record')}"
        show([f"{'Would import' if args.dry_run else 'Imported'} {made}, {refused:,} rejected"])
    elif told:
        print_result(args, told[0] if len(files) == 1 else {"zones": told}, _effects(told))
    return 1 if refused else 0


def zone_of(path: Path, data: bytes) -> str:
    """Infer a zone file's origin from its SOA record, its first $ORIGIN or its file name."""
    apex = apex_of(data.decode("utf-8-sig", "replace"))
    if apex is not None:
        return apex
    found, first = _ORIGIN.search(data), _RECORD.search(data)
    if found is not None and (first is None or found.start() < first.start()):
        return found[1].decode()
    named = _FILE_NAME.match(path.name)
    return named[1] if named else path.name


def _files(paths: Iterable[Path]) -> Iterator[Path]:
    for path in paths:
        if path.is_dir():
            yield from sorted(one for one in path.iterdir() if one.is_file())
        else:
            yield path


def _read(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError as error:
        raise CommandError(f"{path}: {error.strerror}") from None


def _send_file(api: ApiClient, zone: str, data: bytes, query: str) -> ApiAnswer:
    fields = {"Content-Type": MASTER}
    return api.request("PUT", f"{_path(zone)}/file{query}", data, headers=fields)


# ---- output ----


def _effects(written: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    """Yield the output lines that describe the effects of a change."""
    for one in written:
        yield from (_headline(one), *_lines(one["direct"]))
        if one["indirect"]:
            yield from ("other answers that change:", *_lines(one["indirect"], messages=True))
        if not one["complete"]:
            yield "... and more"
        yield from (f"advice: {advice['message']}" for advice in one["advice"])


def _headline(one: Mapping[str, Any]) -> str:
    would = "would be" if one["dry_run"] else "is"
    if one["serial"] is None:
        return f"{one['zone']} {would} deleted"
    state = f"serial {one['serial']}, {counted(one['records'], 'record')}"
    if not one["changed"]:
        return f"{one['zone']} is unchanged: {state}"
    return f"{one['zone']} {would} at {state}"


def _lines(changes: Iterable[Mapping[str, Any]], *, messages: bool = False) -> Iterator[str]:
    for change in changes:
        if messages:
            yield f"  {change['message']}"
        before, after = change["before"], change["after"]
        gone = [line for line in _shown(before) if line not in _shown(after)]
        new = [line for line in _shown(after) if line not in _shown(before)]
        # A name outside all zones had no records, and "- REFUSED" would read as a failure.
        yield from (f"  - {line}" for line in gone if line != "REFUSED")
        yield from (f"  + {line}" for line in new)


def _shown(answer: Mapping[str, Any]) -> list[str]:
    records: list[str] = answer["records"]
    status = answer["status"]
    return records if records else ["no records" if status == "NOERROR" else status]


# ---- names ----


def _path(zone: str) -> str:
    return f"{ZONES}/{segment(_dotted(zone))}"


def _place(args: argparse.Namespace) -> str:
    name = segment(_absolute(args.name, args.zone))
    return f"{_path(args.zone)}/rrsets/{name}/{segment(args.type)}"


def _absolute(name: str, zone: str) -> str:
    if name == "@":
        return _dotted(zone)
    return name if name.endswith(".") else f"{_dotted(name)}{_dotted(zone).lstrip('.')}"


def _dotted(name: str) -> str:
    if not name:
        # Appending a dot would turn an empty name into the root, which contains every name.
        raise CommandError("a name is empty; use . for the root or @ for the zone apex")
    return name if name.endswith(".") else f"{name}."


def _query(args: argparse.Namespace) -> str:
    return "?dry_run=true" if args.action == "diff" or args.dry_run else ""


COMMAND = Command(
    epilog=EXAMPLES,
    arguments=GATEWAY,
    run=run,
    actions={
        "list": action("list zones"),
        "show": action(
            "show a zone's records",
            _ZONE,
            argument("--name", help="filter by record name"),
            argument("--type", help="filter by record type"),
        ),
        "create": action(
            "create a zone, or update its name servers",
            _DRY_RUN,
            _ZONE,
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
        ),
        "set": action(
            "create or replace a record set",
            _DRY_RUN,
            _ZONE,
            argument("name", metavar="NAME", help="record name"),
            argument("type", metavar="TYPE", help="record type, such as A or TXT"),
            argument(
                "rdata", metavar="RDATA", nargs="+", help="record data, one argument per record"
            ),
            argument("--ttl", type=int, default=300, help="time to live in seconds (default: 300)"),
        ),
        "delete": action(
            "delete records or an entire zone",
            _DRY_RUN,
            _ZONE,
            argument(
                "name", metavar="NAME", nargs="?", help="record name (default: the entire zone)"
            ),
            argument("type", metavar="TYPE", nargs="?", help="record type (default: all types)"),
            argument(
                "--force",
                action="store_true",
                help="delete a signed zone even if its parent still has a DS record",
            ),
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
            argument(
                "--signed",
                action="store_true",
                help="include DNSSEC keys, signatures and NSEC records",
            ),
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
                "addresses", metavar="ADDRESS", nargs="+", help="public IP address of a gateway"
            ),
        ),
        **dnssec.ACTIONS,
    },
)
