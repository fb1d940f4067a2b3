"""Reads the document of a change, and plans its records for a state (contract 16.2).

A record is named by its section and id: `apps/shop`, `rules/shop`, `enrolments/eu-1/shop-1`, and
`plugins` for those of all apps.
"""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from hashlib import sha256
from typing import Any, Final

from smartgw.api import models
from smartgw.api.answers import BadBody, Fault
from smartgw.api.control import app_of, enrolment_of
from smartgw.api.forms.changes import ChangeWrite
from smartgw.api.operations import json_pointer, validated
from smartgw.api.rules import canonical
from smartgw.changes.facts import with_facts, with_later_facts
from smartgw.changes.history import Content
from smartgw.changes.references import upstream_apps
from smartgw.proxy import app_rules
from smartgw.rules.document import Rules, RulesRefused
from smartgw.state.desired import Desired, StateChange
from smartgw.state.durable import MAX_CHANGE
from smartgw.state.records import (
    MAX_BYTES,
    App,
    Record,
    app_key,
    app_of_key,
    encode,
    enrolment_key,
    key_of,
)
from smartgw.state.rule_records import (
    PLATFORM,
    RulesHead,
    RulesPart,
    cut,
    ruled_app,
    rules_key,
    rules_part_key,
)
from smartgw.state.zone_records import ID_BYTES, part_name
from smartgw_hosts.protocol.ids import check_app_id, check_id

PLUGINS: Final = "plugins"
_NAMES: Final = "must be apps/APP, rules/APP, enrolments/CLUSTER/HOST or plugins"


@dataclass(slots=True)
class ChangeDocument:
    """What a change wants.

    Attributes:
        wanted: the contents by key. Rules are whole documents here.
        rules: those that were read, by app.
        faults: what is wrong whatever the state is.
        invalid: the keys of the records with such faults.
        stateless: the keys of the apps that name no state. They keep the one they have.
        undone: for a rollback, what the change had written. Facts of later changes stay.
    """

    wanted: dict[str, Content] = field(default_factory=dict)
    rules: dict[str, Rules] = field(default_factory=dict)
    faults: list[Fault] = field(default_factory=list)
    invalid: set[str] = field(default_factory=set)
    stateless: set[str] = field(default_factory=set)
    undone: dict[str, Content] = field(default_factory=dict)

    def plan(self, desired: Desired) -> StateChange:
        """Return the records to write. Raises BadBody with all faults."""
        if faults := [*self.faults, *self._dangling(desired)]:
            raise BadBody(*faults, most=MAX_CHANGE)
        change: dict[str, Record | None] = {}
        # Deletions first, so that a record which stays has the generation as its revision.
        for key, content in sorted(self.wanted.items(), key=lambda pair: pair[1] is not None):
            if (app_id := ruled_app(key)) is None:
                assert not isinstance(content, bytes)
                change[key] = self._with_present_facts(key, content, desired.record(key))
            elif content != desired.rules(app_id):
                assert isinstance(content, bytes | None)
                change |= _rules_records(desired, app_id, content)
        return change

    def _with_present_facts(
        self, key: str, wanted: Record | None, now: Record | None
    ) -> Record | None:
        """Return a record that does not undo a suspension in passing."""
        undone = self.undone.get(key)
        if not isinstance(now, App):
            return wanted
        if isinstance(undone, App) and with_facts(undone, now) != undone:
            return with_later_facts(wanted, undone, now) if isinstance(wanted, App) else now
        if isinstance(wanted, App) and key in self.stateless:
            return replace(wanted, state=now.state)
        return wanted

    def _dangling(self, desired: Desired) -> Iterator[Fault]:
        """Yield a fault for each app that rules need and that would not be there."""

        def app(app_id: str) -> App | None:
            found = self.wanted.get(app_key(app_id), desired.app(app_id))
            return found if isinstance(found, App) else None

        for key, content in self.wanted.items():
            app_id = ruled_app(key)
            if not app_id or not isinstance(content, bytes) or app_key(app_id) in self.invalid:
                continue
            if (own := app(app_id)) is None:
                yield pointer_to(key), f"no app {app_id} is registered; add it under apps"
                continue
            for name, other_id in upstream_apps(content).items():
                other = app(other_id)
                there = other is not None and other.tenant == own.tenant
                if not there and app_key(other_id) not in self.invalid:
                    message = f"no app {other_id} of the same tenant is registered"
                    yield f"{pointer_to(key)}/upstreams/{name}/app", message


def read_document(body: ChangeWrite) -> ChangeDocument:
    """Read all records of a change. Raises BadBody only if they are too many."""
    sections = {"apps": body.apps, "rules": body.rules, "enrolments": body.enrolments}
    count = sum(map(len, (*sections.values(), body.delete))) + (body.plugins is not None)
    if count > MAX_CHANGE:
        raise BadBody(("", f"has {count:,} records; write {MAX_CHANGE:,} at most"))
    document = ChangeDocument()
    for section, records in sections.items():
        for name, value in records.items():
            with _faults_at(json_pointer((section, name)), document):
                key = key_named(f"{section}/{name}")
                document.invalid.add(key)
                document.wanted[key] = _content(document, section, name, value)
                document.invalid.remove(key)
    if body.plugins is not None:
        with _faults_at("", document):
            value = {PLUGINS: body.plugins}
            document.rules[PLATFORM] = Rules(plugins=app_rules.read_platform(value))
            document.wanted[rules_key(PLATFORM)] = canonical(value)
    for number, name in enumerate(body.delete):
        with _faults_at(f"/delete/{number}", document):
            if document.wanted.setdefault(key_named(name), None) is not None:
                raise ValueError(f"{name} is written by the same change; do one of both")
    return document


def _content(document: ChangeDocument, section: str, name: str, value: Any) -> Content:
    if value is None:
        raise ValueError(f'must be an object; to delete it, list "{section}/{name}" under delete')
    if section == "rules":
        content = canonical(value)
        document.rules[name] = app_rules.read(value)
        return content
    data = json.dumps(value).encode()
    record: Record
    if section == "apps":
        record = app_of(name, validated(models.AppWrite, data))
        if "state" not in value:
            document.stateless.add(app_key(name))
    else:
        cluster, _, host_id = name.partition("/")
        record = enrolment_of(cluster, host_id, validated(models.EnrolmentWrite, data))
    if len(encode(record)) > MAX_BYTES:
        raise ValueError(f"is larger than {MAX_BYTES} bytes; shorten its lists")
    return record


@contextmanager
def _faults_at(pointer: str, document: ChangeDocument) -> Iterator[None]:
    """Collect what is wrong with the member at `pointer`."""
    try:
        yield
    except BadBody as error:
        document.faults += ((pointer + where, why) for where, why in error.faults)
    except RulesRefused as error:
        document.faults += ((pointer + one.pointer, one.message) for one in error.faults)
    except ValueError as error:
        document.faults.append((pointer, str(error)))


def _rules_records(desired: Desired, app_id: str, document: bytes | None) -> StateChange:
    """Return the records that replace the rules of an app, the head last."""
    head = desired.record(rules_key(app_id))
    needless = head.parts if isinstance(head, RulesHead) else ()
    gone = dict.fromkeys(rules_part_key(app_id, name) for name in needless)
    if document is None:
        return {**gone, rules_key(app_id): None}
    content, *pieces = cut(document)
    # The same rules get the same parts, so a rollback leads to the version of before.
    parts = [
        RulesPart(app_id, part_name(sha256(b"%d %b" % (n, document)).digest()[:ID_BYTES]), piece)
        for n, piece in enumerate(pieces)
    ]
    head = RulesHead(app_id, content, tuple(part.name for part in parts))
    return {**gone, **{key_of(part): part for part in parts}, key_of(head): head}


# ---- the names of records ----


def key_named(name: str) -> str:
    """Return the key of a record. Raises ValueError."""
    section, _, rest = name.partition("/")
    if name == PLUGINS:
        return rules_key(PLATFORM)
    if section in ("apps", "rules"):
        return (app_key if section == "apps" else rules_key)(check_app_id(rest))
    cluster, slash, host_id = rest.partition("/")
    if section != "enrolments" or not slash:
        raise ValueError(_NAMES)
    return enrolment_key(check_id("cluster id", cluster), check_id("host id", host_id))


def name_of(key: str) -> str:
    """Return the name of a record. See `key_named`."""
    if (app_id := ruled_app(key)) is not None:
        return f"rules/{app_id}" if app_id else PLUGINS
    if (app_id := app_of_key(key)) is not None:
        return f"apps/{app_id}"
    return key.replace(".", "/")


def pointer_to(key: str) -> str:
    """Return the JSON pointer of a record in a document."""
    return json_pointer(name_of(key).split("/", 1))


def content_in(desired: Desired, key: str) -> Content:
    """Return the present content under a key."""
    app_id = ruled_app(key)
    return desired.record(key) if app_id is None else desired.rules(app_id)
