"""The screen of `smartgw top`, drawn with Textual (contract 17.22)."""

import threading
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import ClassVar, Final

from rich.text import Text
from textual.app import App, ComposeResult
from textual.binding import Binding, BindingType
from textual.containers import VerticalScroll
from textual.message import Message
from textual.screen import ModalScreen
from textual.widgets import DataTable, Input, Static

from smartgw.cli.client import ApiEndpoint
from smartgw.cli.output import sanitize
from smartgw.features.dashboard.cli.top_views import (
    TRAFFIC_COLUMNS,
    VIEWS,
    TrafficCell,
    View,
    ViewData,
    ViewRow,
    filter_and_sort,
    load,
)

REFRESH_INTERVAL: Final = 2.0
"""Seconds between refreshes."""
KEY_HELP: Final = (
    "↑ ↓        move between rows; PageUp, PageDown, Home and End also work\n← →        switch "
    "to the previous or next view\nEnter      show the details of the selected row\n/          "
    "filter rows by text; Escape clears the filter\ns          sort by the next column; after "
    "the last, problems come first\n?          show this help\nq          quit\n\nThis screen is "
    "read-only. The last line shows a command that you can copy\nto change the selected row.\n"
)


class Rows(DataTable[Text]):
    """The table of a view."""

    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("left", "app.turn(-1)"),
        Binding("right", "app.turn(1)"),
    ]


class Sheet(ModalScreen[None]):
    """A modal screen that displays text until it is closed."""

    CSS = "Sheet { background: $background; } #title { text-style: bold; }"
    BINDINGS: ClassVar[list[BindingType]] = [Binding("escape,enter,q,question_mark", "dismiss")]

    def __init__(self, title: str, text: str) -> None:
        super().__init__()
        self._title = title
        self._text = text

    def compose(self) -> ComposeResult:
        yield Static(f"{self._title}   (Escape: back)\n", markup=False, id="title")
        with VerticalScroll():
            yield Static(self._text, markup=False, id="text")

    def set_text(self, text: str) -> None:
        """Replace the displayed text."""
        self.query_one("#text", Static).update(Text(text))


class Top(App[None]):
    """The terminal dashboard application.

    Args:
        gateways: the gateways to query.
        run: runs a `smartgw` command and returns its output.
    """

    AUTO_FOCUS = "Rows"
    ENABLE_COMMAND_PALETTE = False
    CSS = """
    #state, #views, #missing { height: 1; }
    #missing, #filter { display: none; }
    #filter { height: 1; border: none; padding: 0; }
    #about { height: 7; border-top: solid $foreground; }
    Rows { height: 1fr; }
    """
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("slash", "filter"),
        Binding("escape", "all"),
        Binding("s", "sort"),
        Binding("question_mark", "keys"),
        Binding("q", "quit"),
    ]

    @dataclass
    class Looked(Message):
        """New data for a view has arrived from the gateways."""

        view: View
        shown: ViewData

    @dataclass
    class Failed(Message):
        """Polling has stopped because of an error."""

        error: Exception

    @dataclass
    class Printed(Message):
        """A command has finished, and its output is ready to display."""

        sheet: Sheet
        text: str

    def __init__(
        self, gateways: Sequence[ApiEndpoint], run: Callable[[Sequence[str]], str]
    ) -> None:
        super().__init__(ansi_color=True)
        self._gateways = gateways
        self._run_command = run
        self._view = VIEWS[0]
        self._data: ViewData | None = None
        self._rows: Mapping[str, ViewRow] = {}
        self._column: int | None = None
        self._words = ""
        self._wake = threading.Event()

    def compose(self) -> ComposeResult:
        yield Static(id="state")
        yield Static(id="views")
        yield Static(id="missing")
        yield Input(id="filter", placeholder="filter", compact=True)
        yield Rows(cursor_type="row")
        yield Static(id="about")

    def on_mount(self) -> None:
        self._open(VIEWS[0])
        # A daemon thread, so that an unresponsive gateway does not delay exit.
        threading.Thread(target=self._poll, daemon=True).start()

    def _poll(self) -> None:
        try:
            while self.is_running:
                self._wake.clear()
                view = self._view
                self.post_message(self.Looked(view, load(view, self._gateways, self._words)))
                self._wake.wait(REFRESH_INTERVAL)
        except Exception as error:
            self.post_message(self.Failed(error))

    # ---- keys ----

    def action_turn(self, by: int) -> None:
        self.action_all()
        self._open(VIEWS[(VIEWS.index(self._view) + by) % len(VIEWS)])

    def action_sort(self) -> None:
        next_column = 0 if self._column is None else self._column + 1
        self._column = next_column if next_column < len(self._view.headers) else None
        self._draw_headers()
        self._draw()

    def action_filter(self) -> None:
        field = self.query_one("#filter", Input)
        field.display = True
        field.focus()

    def action_all(self) -> None:
        field = self.query_one("#filter", Input)
        field.value = ""
        field.display = False
        self.query_one(Rows).focus()

    def action_keys(self) -> None:
        self.push_screen(Sheet("Keys", KEY_HELP))

    def on_input_changed(self, event: Input.Changed) -> None:
        self._words = event.value
        self._draw()

    def on_input_submitted(self) -> None:
        self._wake.set()
        self.query_one(Rows).focus()

    def on_data_table_row_highlighted(self, event: Rows.RowHighlighted) -> None:
        self._show_details(event.row_key.value)

    def on_data_table_row_selected(self, event: Rows.RowSelected) -> None:
        row = self._rows.get(event.row_key.value or "")
        if row is None:
            return
        if not row.detail_command:
            self.push_screen(Sheet(self._view.title, sanitize(row.text)))
            return
        sheet = Sheet(" ".join(("smartgw", *map(sanitize, row.detail_command))), "Loading ...")
        self.push_screen(sheet)

        def run() -> None:
            self.post_message(self.Printed(sheet, self._run_command(row.detail_command)))

        threading.Thread(target=run, daemon=True).start()

    def on_top_failed(self, message: Failed) -> None:
        raise message.error

    # ---- drawing ----

    def on_top_printed(self, message: Printed) -> None:
        if message.sheet.is_current:
            message.sheet.set_text(message.text)

    def on_top_looked(self, message: Looked) -> None:
        if message.view is not self._view:
            return
        self._data = message.shown
        summary = " · ".join(filter(None, (message.shown.state, message.shown.traffic)))
        self.query_one("#state", Static).update(Text(f"Smart Gateway   {summary}"))
        missing = self.query_one("#missing", Static)
        missing.update(Text(message.shown.missing))
        missing.display = bool(message.shown.missing)
        self._draw()

    def _open(self, view: View) -> None:
        self._view = view
        self._data = None
        self._column = None
        names = (
            f"[{candidate.title}]" if candidate is view else f" {candidate.title} "
            for candidate in VIEWS
        )
        self.query_one("#views", Static).update(Text("".join(names) + "   ? keys"))
        self._draw_headers()
        self._draw()
        self._wake.set()

    def _draw_headers(self) -> None:
        table = self.query_one(Rows)
        table.clear(columns=True)
        self._rows = {}
        for index, head in enumerate(self._view.headers):
            arrow = " ▼" if head in TRAFFIC_COLUMNS else " ▲"
            table.add_column(head + arrow if index == self._column else head, key=head)

    def _draw(self) -> None:
        """Update the changed cells. Rebuild the table only if the rows or their order changed."""
        table, words = self.query_one(Rows), self.query_one("#filter", Input).value
        found = () if self._data is None else filter_and_sort(self._data.rows, words, self._column)
        before, self._rows = self._rows, {row.key: row for row in found}
        if [*before] == [*self._rows]:
            for row, old in zip(found, before.values(), strict=True):
                for head, cell, last in zip(
                    self._view.headers, _cells(row), _cells(old), strict=True
                ):
                    if cell != last:
                        table.update_cell(row.key, head, cell, update_width=True)
        else:
            index = table.cursor_row
            selected_key = [*before][index] if index < len(before) else None
            table.clear()
            for row in found:
                table.add_row(*_cells(row), key=row.key)
            if selected_key in self._rows:
                table.move_cursor(row=table.get_row_index(selected_key))
        keys = [*self._rows]
        self._show_details(keys[table.cursor_row] if table.cursor_row < len(keys) else None)

    def _show_details(self, key: str | None) -> None:
        row = self._rows.get(key or "")
        if row is not None:
            change = f"\nTo change it: {sanitize(row.change)}" if row.change else ""
            text = "\n".join(map(sanitize, row.text.split("\n"))) + change
        else:
            text = "Loading ..." if self._data is None else "No rows to show."
        self.query_one("#about", Static).update(Text(text))


def _cells(row: ViewRow) -> list[Text]:
    style = "bold" if row.needs_attention else ""
    return [
        Text(
            sanitize(str(cell)),
            style,
            no_wrap=True,
            justify="right" if isinstance(cell, TrafficCell) else None,
        )
        for cell in row.cells
    ]
