"""Declares the `list`, `show`, `delete` and `revoke` actions that all resources share."""

import argparse
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any
from urllib.parse import urlencode

from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.base.wording import summarize_names
from smartgw.client.client import ApiClient, ApiResponse, action, connect, print_list, segment
from smartgw.client.errors import CommandError
from smartgw.client.names import check_existence, check_tenant_case, check_tenants, not_found
from smartgw.client.output import cell_text, field_lines, listing, print_result
from smartgw.client.parser import Argument, Command, argument
from smartgw.client.wait import connect_for_write, print_write_result
from smartgw_hosts.shell import shell

Fields = Mapping[str, Any]
"""The fields of a resource, for code that handles them by name, such as the edits of `set`."""
type Columns[Item] = Mapping[str, str | Callable[[Item], object]]
"""Maps each heading to the name of a field, or to a function that returns the cell."""


def item_table[Item: Fields](
    columns: Columns[Item], items: Sequence[Item], empty: str = "", optional: Collection[str] = ()
) -> Iterator[str]:
    """Yield a table of items, or `empty`. Columns in `optional` are omitted if they are blank."""
    cells = {heading: [_cell(item, cell) for item in items] for heading, cell in columns.items()}
    shown = {name: values for name, values in cells.items() if name not in optional or any(values)}
    rows = [[cell_text(value) for value in row] for row in zip(*shown.values(), strict=True)]
    return listing(list(shown), rows, empty)


def _cell[Item: Fields](item: Item, column: str | Callable[[Item], object]) -> object:
    return item.get(column) if isinstance(column, str) else column(item)


@dataclass(frozen=True, kw_only=True)
class Resource[Item: Fields]:
    """A collection in the API, and how the command line presents it.

    Attributes:
        noun: What one item is called, such as "API key". Its last word is the placeholder in help.
        path: The path of the paged list. An item is at `path/ID`.
        key: The field of the list response that contains the items.
        columns: The table that `list` prints. The first column is the ID.
        optional: The headings of columns that are omitted if they are blank.
        create_hint: The command that an empty list suggests.
        name_of: Returns an item's name, for resources whose IDs are generated.
        parse: Converts the name that the user typed.
    """

    noun: str
    path: str
    key: str
    columns: Columns[Item]
    optional: Collection[str] = ()
    create_hint: str
    name_of: Callable[[Item], str | None] | None = None
    parse: Callable[[str], str] = str

    @property
    def plural(self) -> str:
        return f"{self.noun[:-1]}ies" if self.noun.endswith("cy") else f"{self.noun}s"

    @property
    def name(self) -> Argument:
        """The positional argument that selects an item, parsed into `args.name`."""
        text = f"{'name or ID' if self.name_of else 'name'} of the {self.noun}"
        return argument("name", metavar=self.noun.split()[-1].upper(), type=self.parse, help=text)

    def items(self, api: ApiClient, **filters: str) -> list[Item]:
        return list(api.list_all(self.path, self.key, filters)[self.key])

    def table(self, items: Sequence[Item]) -> Iterator[str]:
        empty = f"No {self.plural}. To create one, run: {self.create_hint}"
        return item_table(self.columns, items, empty, self.optional)

    def details(self, item: Item) -> Iterator[str]:
        """Yield what `list` shows about an item, followed by its other fields that are set."""
        facts = {name.lower(): _cell(item, column) for name, column in self.columns.items()}
        for field, value in item.items():
            if value and field not in ("etag", *self.columns.values()):
                facts[field.replace("_", " ")] = value
        return field_lines(facts)

    def resolve(self, api: ApiClient, name: str) -> str | None:
        """Return the ID of the item with this ID or name, or None if no item has the name.

        An ID takes precedence, so that nobody can redirect a command by naming an item after it.

        Raises:
            CommandError: Several items have the name.
        """
        if self.name_of is None:
            return name
        if api.request("GET", f"{self.path}/{segment(name)}").status not in (400, 404):
            return name
        named = [
            item for item in api.visible_items(self.path, self.key) if self.name_of(item) == name
        ]
        # A revoked credential stays listed, and its replacement often has the same name.
        named = [item for item in named if not item.get("revoked_at")] or named
        ids = [str(_cell(item, next(iter(self.columns.values())))) for item in named]
        if len(ids) > 1:
            raise CommandError(
                f'{len(ids)} {self.plural} are named "{name}"; use one of these IDs: '
                + summarize_names(ids, 20)
            )
        return ids[0] if ids else None

    def item_path(self, api: ApiClient, name: str, action: str = "") -> str:
        """Return the API path of the item with this ID or name. Raises CommandError."""
        if (item_id := self.resolve(api, name)) is None:
            raise not_found(api, self.noun, name, action)
        return f"{self.path}/{segment(item_id)}"

    def write(
        self, args: argparse.Namespace, change: Callable[[Fields], Fields], *, path: str = ""
    ) -> ApiResponse:
        """Write the fields that `change` returns, at `path` if given. See `ApiClient.update`.

        Raises:
            CommandError: `create` found the item, or another action did not find it or the tenant
                that it is moved to.
        """

        def checked_change(before: Fields) -> Fields:
            check_existence(api, args.action, self.noun, args.name, exists=bool(before))
            tenant = vars(args).get("tenant")
            if not before:
                check_tenants(api, tenant)
                if self.noun == "tenant" and not vars(args).get("force"):
                    check_tenant_case(api, args.name)
            # The gateway checks the tenants of a token that is limited to some.
            elif (
                tenant and tenant not in (before["tenant"], DEFAULT_TENANT) and not api.is_tenant()
            ):
                exists = api.request("GET", f"/api/v3/tenants/{segment(tenant)}").status == 200
                check_existence(api, args.action, "tenant", tenant, exists=exists)
            return change(before)

        api, query = connect_for_write(args, forces=True)
        path = path or self.item_path(api, args.name, args.action)
        return api.update(path, checked_change, create=True, query=query, name=args.name)

    def list_action(self, *filters: Argument, include: Callable[[Item], bool] = bool) -> Command:
        """Return `list`, which prints the items that `include` accepts.

        Each filter sets the query parameter that is named like its `dest`.
        """

        def run(args: argparse.Namespace) -> int:
            page = connect(args).list_all(self.path, self.key, query_parameters(args, filters))
            items = list(filter(include, page[self.key]))
            return print_list(args, {**page, self.key: items}, self.table(items))

        return action(f"list {self.plural}", *filters, run=run)

    def show_action(
        self, text: str, lines: Callable[[Item], Iterable[str]] = field_lines
    ) -> Command:
        """Return `show`, which prints `lines` of the item. `text` is its help."""

        def run(args: argparse.Namespace) -> int:
            api = connect(args)
            item = api.get(self.item_path(api, args.name), name=args.name)
            return print_result(args, item, lines(item))

        return action(text, self.name, run=run)

    def delete_action(
        self, text: str, *options: Argument, done: str = "deleted", can_roll_back: bool = False
    ) -> Command:
        """Return `delete`, or `revoke` if `done` is "revoked".

        `options` may include `WAIT_OPTIONS`. All others, such as `--force`, set query parameters.
        With `can_roll_back`, the output includes the command that undoes the deletion.
        """
        parameters = [option for option in options if not option[0][0].startswith("--wait")]

        def run(args: argparse.Namespace) -> int:
            api, query = connect_for_write(args)
            if encoded := urlencode(query_parameters(args, parameters)):
                query += ("&" if query else "?") + encoded
            answer = api.send_delete(self.item_path(api, args.name) + query)
            result = api.result(answer, name=args.name) or {}
            summary = f"{done.capitalize()} {self.noun} {args.name}."
            if can_roll_back and (generation := answer.headers.get("smartgw-generation")):
                result["generation"] = int(generation)
                summary += shell(t" To undo this, run: smartgw rollback {generation}")
            return print_write_result(args, {**result, done: args.name}, [summary])

        return action(text, self.name, *options, run=run)


def query_parameters(args: argparse.Namespace, options: Iterable[Argument]) -> dict[str, str]:
    """Return the values of the options that were given, by their `dest`."""
    parameters = {}
    for flags, settings in options:
        name = settings.get("dest") or flags[0].removeprefix("--").replace("-", "_")
        if value := getattr(args, name):
            parameters[name] = "true" if value is True else str(value)
    return parameters
