"""Write docs/configuration.md: `python -m smartgw.commands.settings_doc > docs/configuration.md`.

The descriptions come from the fields of the settings models.
"""

import json
from collections.abc import Iterator
from typing import Literal, get_args, get_origin

from pydantic import BaseModel
from pydantic.fields import FieldInfo
from pydantic_core import PydanticUndefined

from smartgw.commands.config import settings_model

INTRODUCTION = """\
# Configuration

The configuration is one TOML file, named by `--config FILE` or `SMARTGW_CONFIG`. Environment
variables override it: `SMARTGW_DEADLINES__HEAD=5` sets `head` in `[deadlines]`. Lists in a variable
are written as `a,b,c` or as JSON. Relative paths start at the file's folder. Times are in seconds.

`smartgw check --config FILE` reports all errors with their line and remedy. `smartgw serve` does
not start with an error. Secrets are in separate files, which the settings name.

This page is made by `python -m smartgw.commands.settings_doc`.

## The shortest file

```toml
cluster = "eu-1"
base_domains = ["smart-app.example"]
host_networks = ["10.0.0.0/8"]
```
"""


def page() -> str:
    """Return the whole page in Markdown."""
    return "\n".join([INTRODUCTION, *_sections()])


def _sections() -> Iterator[str]:
    yield "## At the top of the file\n"
    tables: list[tuple[str, type[BaseModel]]] = []
    for name, field in settings_model().model_fields.items():
        kind = field.annotation
        if isinstance(kind, type) and issubclass(kind, BaseModel):
            tables.append((name, kind))
        else:
            yield _setting(name, name, field)
    for name, kind in tables:
        yield f"## [{name}]\n\n{(kind.__doc__ or '').strip()}\n"
        for key, field in kind.model_fields.items():
            yield _setting(field.alias or key, f"{name}__{field.alias or key}", field)
        for key, field in kind.model_fields.items():
            for inner in get_args(field.annotation)[:1]:
                if isinstance(inner, type) and issubclass(inner, BaseModel):
                    yield f"## [[{name}.{key}]]\n\n{(inner.__doc__ or '').strip()}\n"
                    for below, each in inner.model_fields.items():
                        yield _setting(below, "", each)


def _setting(key: str, variable: str, field: FieldInfo) -> str:
    """Return one setting. `variable` is empty in an array of tables."""
    facts = [_default(field)]
    if get_origin(field.annotation) is Literal:
        facts.append(
            "one of " + ", ".join(f"`{json.dumps(c)}`" for c in get_args(field.annotation))
        )
    if field.examples:
        facts.append(f"example `{json.dumps(field.examples[0])}`")
    if variable:
        facts.append(f"`SMARTGW_{variable.upper()}`")
    return f"### {key}\n\n{'; '.join(facts)}\n\n{field.description}\n"


def _default(field: FieldInfo) -> str:
    if field.is_required():
        return "required"
    if field.default_factory is not None:
        return "default: made at start"
    value = field.get_default()
    if value is None or value is PydanticUndefined:
        return "default: none"
    return f"default `{json.dumps(value)}`"


if __name__ == "__main__":
    print(page(), end="")
