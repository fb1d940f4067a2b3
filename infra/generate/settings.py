"""Generates docs/reference/settings.md from the settings models."""

from collections.abc import Iterator
from typing import Literal, TypeGuard, get_args, get_origin

from pydantic import BaseModel
from pydantic.fields import FieldInfo

from infra.generate.formatting import literal, paragraphs, prose
from smartgw.settings.model import settings_model
from smartgw.settings.scope import setting_scopes


def render() -> str:
    """Render every setting, grouped by TOML table."""
    return paragraphs(_sections())


def _sections() -> Iterator[str]:
    yield "## Top-level settings"
    tables: dict[str, type[BaseModel]] = {}
    for name, field in settings_model().model_fields.items():
        if _is_model(field.annotation):
            tables[name] = field.annotation
        else:
            yield from _setting(name, field)
    for name in sorted(tables):
        yield from _table(name, tables[name])


def _is_model(annotation: object) -> TypeGuard[type[BaseModel]]:
    return isinstance(annotation, type) and issubclass(annotation, BaseModel)


def _table(name: str, model: type[BaseModel]) -> Iterator[str]:
    yield f"## `[{name}]`"
    yield prose(model.__doc__ or "")
    for key, field in model.model_fields.items():
        yield from _setting(f"{name}.{key}", field)
        for entry in filter(_is_model, get_args(field.annotation)):
            for entry_key, entry_field in entry.model_fields.items():
                yield from _setting(f"{name}.{key}.{entry_key}", entry_field, in_array=True)


def _setting(name: str, field: FieldInfo, *, in_array: bool = False) -> Iterator[str]:
    assert field.description, f"setting {name} has no description"
    facts = []
    if field.is_required():
        facts.append("Required")
    elif field.default_factory is None and field.default is not None:
        facts.append(f"Default: {literal(field.default)}")
    if get_origin(field.annotation) is Literal:
        facts.append("Values: " + ", ".join(map(literal, get_args(field.annotation))))
    if field.examples:
        facts.append(f"Example: {literal(field.examples[0])}")
    if setting_scopes(settings_model()).get(name):
        facts.append("Scope: shared, changed with `smartgw config set`")
    elif not in_array:
        facts.append("Scope: machine, set in `smartgw.toml`")
        facts.append(f"Environment variable: `SMARTGW_{name.replace('.', '__').upper()}`")
    yield f"{'####' if in_array else '###'} `{name}`"
    yield prose(field.description)
    yield "\n".join(f"- {fact}" for fact in facts)
