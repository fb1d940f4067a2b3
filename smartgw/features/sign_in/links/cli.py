"""`smartgw apps links`: creates, lists and revokes the links that sign in to a private app."""

import argparse
from typing import TYPE_CHECKING, Final

from smartgw.client.client import action, connect, print_list, segment
from smartgw.client.durations import expires_option
from smartgw.client.output import print_secret
from smartgw.client.parser import Command, argument
from smartgw.client.resource import item_table
from smartgw.client.wait import connect_for_write, print_write_result
from smartgw_hosts.shell import shell

if TYPE_CHECKING:
    from smartgw.client.api_types import CreatedLink

EXAMPLES = """\
Whoever opens a link gets into one private app without a password or an account. A link is shown
only once. When it expires or is revoked, the sessions that it began end too.

examples:
  smartgw apps links create shop --name reviewers --expires 2d
  smartgw apps links list shop
  smartgw apps links revoke shop 4f1c9ab2d7e0
"""
_COLUMNS: Final = {
    "ID": "id",
    "NAME": "name",
    "EXPIRES": "expires",
    "CREATED BY": "created_by",
    "LAST USED": "last_used",
}
_APP: Final = argument("app", metavar="APP", help="ID of the app")


def _path(args: argparse.Namespace) -> str:
    return f"/api/v3/apps/{segment(args.app)}/links"


def _create(args: argparse.Namespace) -> int:
    fields = {
        "name": args.name,
        "expires": args.expires and args.expires.timestamp,
        "path": args.path,
        "hostname": args.hostname,
    }
    body = {name: value for name, value in fields.items() if value}
    link: CreatedLink = connect(args).post(_path(args), body, name=args.app)
    revoke = shell(t"smartgw apps links revoke {args.app} {link['id']}")
    notes = (
        f"Anybody with this link can open {link['hostname']} until {link['expires']}.",
        f"It is shown only once. To end it, run: {revoke}",
    )
    return print_secret(args, link, link["url"], notes)


def _list(args: argparse.Namespace) -> int:
    page = connect(args).list_all(_path(args), "links", {})
    empty = shell(t"No links. To create one, run: smartgw apps links create {args.app}")
    return print_list(args, page, item_table(_COLUMNS, page["links"], empty, ("NAME",)))


def _revoke(args: argparse.Namespace) -> int:
    api, query = connect_for_write(args)
    result = api.result(api.send_delete(f"{_path(args)}/{segment(args.link)}{query}")) or {}
    summary = f"Revoked link {args.link}, and ended its sessions."
    return print_write_result(args, {**result, "revoked": args.link}, [summary])


COMMAND = Command(
    epilog=EXAMPLES,
    actions={
        "list": action("list an app's links", _APP, run=_list),
        "create": action(
            "create a link and print it",
            _APP,
            argument("--name", metavar="TEXT", help="who or what the link is for"),
            expires_option("7d", "365d"),
            argument("--path", metavar="PATH", help="the first page that it opens (default: /)"),
            argument(
                "--hostname",
                metavar="NAME",
                help="hostname or custom domain of the app (default: its subdomain)",
            ),
            run=_create,
        ),
        "revoke": action(
            "revoke a link, and end its sessions and streams",
            _APP,
            argument("link", metavar="LINK", help="ID of the link"),
            run=_revoke,
        ),
    },
)
