"""Reads objects of any kind from documents that no API server has validated."""

from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from itertools import count
from typing import Any, Final

from smartgw.kubernetes.model import Source
from smartgw.kubernetes.objects import KINDS, Fields, Manifest, parse

ROUTED_KINDS: Final = ("Ingress", "HTTPRoute", "GRPCRoute")
_MAX_VALUES: Final = 200_000
"""The limit for one object, because YAML aliases can expand exponentially."""
_TEXT_MAPS: Final = ("annotations", "labels", "matchLabels", "data", "stringData")


@dataclass(frozen=True, eq=False)
class Item:
    """An object from a file. Its properties raise an exception if it is malformed."""

    source: Source
    group: str
    document: Fields

    @property
    def is_native(self) -> bool:
        """Whether the controller reads this kind. Istio, for example, has a Gateway of its own."""
        kind = KINDS.get(self.source.kind)
        return kind is not None and self.group in ("", "extensions", _group(kind.api_version))

    @cached_property
    def fields(self) -> Fields:
        fields: Fields = _normalized(self.document, count())
        return fields

    @cached_property
    def manifest(self) -> Manifest:
        metadata = self.fields.get("metadata", {})
        if self.is_native:
            identity = {
                "name": self.source.name,
                "namespace": self.source.namespace,
                "creationTimestamp": self.source.created,
            }
            item = {**self.fields, "metadata": metadata | identity}
            return parse(self.source.kind, item).manifest
        spec = self.fields.get("spec")
        return Manifest(self.source, spec if isinstance(spec, dict) else {})


def read_items(documents: list[Any]) -> Iterator[Item]:
    """Yield the objects in documents, which may be lists of objects."""
    for document in documents:
        members = document if isinstance(document, list) else [document]
        defaults = {}
        if isinstance(document, dict) and isinstance(document.get("items"), list):
            members = document["items"]
            # The items of a typed list, such as an IngressList, may omit their type.
            defaults["kind"] = _text(document.get("kind")).removesuffix("List")
            defaults["apiVersion"] = _text(document.get("apiVersion"))
        yield from (_item(defaults | member) for member in members if isinstance(member, dict))


def _item(document: Fields) -> Item:
    kind = _text(document.get("kind"))
    metadata = document.get("metadata")
    if not isinstance(metadata, dict):
        metadata = {}
    namespaced = kind not in KINDS or KINDS[kind].namespaced
    source = Source(
        kind=kind,
        namespace=(_text(metadata.get("namespace")) or "default") if namespaced else "",
        name=_text(metadata.get("name")),
        created=_text(metadata.get("creationTimestamp")).replace(" ", "T"),
    )
    return Item(source, _group(_text(document.get("apiVersion"))), document)


def _group(api_version: str) -> str:
    return api_version.rpartition("/")[0]


def _text(value: object) -> str:
    """Convert a scalar that YAML has read as a number, boolean or timestamp back to text."""
    if value is None or isinstance(value, dict | list):
        return ""
    return str(value).lower() if isinstance(value, bool) else str(value)


def _normalized(value: Any, counter: Iterator[int], *, text_map: bool = False) -> Any:
    """Return a value as the API server would store it, with JSON types only and without nulls."""
    if next(counter) > _MAX_VALUES:
        raise ValueError("the object is too large")
    if isinstance(value, list | tuple):
        return [_normalized(each, counter) for each in value]
    if not isinstance(value, dict):
        return value if isinstance(value, int) else _text(value)
    result = {}
    for key, each in value.items():
        if text_map:
            # A nested value must not become empty, which would disable an allowlist.
            normalized = _normalized(each, counter)
            result[_text(key)] = _text(normalized) or str(normalized)
        elif each is not None:
            result[_text(key)] = _normalized(each, counter, text_map=key in _TEXT_MAPS)
    return result
