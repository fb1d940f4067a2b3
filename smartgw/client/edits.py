"""What the `set` commands share: options that edit fields, and showing old and new values."""

import argparse
import json
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from difflib import SequenceMatcher
from typing import Any

from smartgw.base.merge_patch import merge_patch
from smartgw.client.errors import CommandError
from smartgw.client.parser import Argument, argument, argument_type
from smartgw.client.suggest import did_you_mean


class Option:
    """An option that sets one field of a resource. The gateway validates the value.

    Args:
        field: The field's name in the API. A nested field is written as `timeouts.idle`.
        metavar: The placeholder in help. It may be empty if there are `choices`.
        text: The help text.
        parse: Parses one word. Raises ValueError.
        convert: Returns the JSON value for the parsed argument, or None for the field's default.
        flag: The flag, if it is not the field's name with hyphens.
        unrestricted: The item of a list that allows everything, such as the caller `anyone`.
        **settings: Passed to `add_argument`. With `nargs="+"` or `action="append"`, the field is a
            list or a map: the option adds to it, and `--remove-X` removes from it.

    Attributes:
        argument: The option itself.
        removal: `--remove-X`, if the field is a list or a map.
    """

    def __init__(
        self,
        field: str,
        metavar: str,
        text: str,
        parse: Callable[[str], object] = str,
        *,
        convert: Callable[[Any], object] = lambda value: None if value == "" else value,
        flag: str = "",
        unrestricted: str | None = None,
        **settings: Any,
    ) -> None:
        parent, _, subfield = field.partition(".")
        self.field = parent
        self.subfield = subfield
        self.dest = field.replace(".", "_")
        self._convert = convert
        self._unrestricted = unrestricted
        flag = flag or f"--{self.dest.replace('_', '-')}"
        if "nargs" in settings:
            settings["action"] = "extend"  # otherwise a repeated option drops the earlier values
        settings.update(metavar=metavar or None, type=argument_type(parse), help=text)
        self.argument = argument(flag, dest=self.dest, default=argparse.SUPPRESS, **settings)
        self.removal: Argument | None = None
        if settings.get("action") in ("append", "extend"):
            key = metavar.partition("=")[0].partition(":")[0]
            parse_key = settings["type"] if key == metavar else str
            self.removal = remove_option(flag, self.dest, metavar=key, type=parse_key)

    def is_given(self, args: argparse.Namespace) -> bool:
        return self.dest in args or bool(vars(args).get(f"remove_{self.dest}"))

    def updated(self, args: argparse.Namespace, old: Any) -> Any:
        """Return the field's new value. Raises CommandError."""
        if removed := vars(args).get(f"remove_{self.dest}"):
            kept = edited_list(self.dest, old or (), removed=removed)
            old = kept if isinstance(old, list) else {name: old[name] for name in kept}
        if self.dest not in args:
            if self._unrestricted and not old:  # the gateway may take it for "no restriction"
                raise CommandError(
                    f"{self.dest} would be empty; add another item, or {self._unrestricted!r}"
                )
            return old
        new: Any = self._convert(getattr(args, self.dest))
        if self.removal is None or not new:  # a word such as `none` stands for the whole list
            return new
        if isinstance(new, dict):
            return merge_patch(old, new)
        if self._unrestricted in new:
            return new
        # Next to the item that allows everything, the new items would have no effect.
        return edited_list(
            self.dest, [item for item in old or () if item != self._unrestricted], new
        )


def option_arguments(options: Sequence[Option], *, edits: bool = True) -> Iterator[Argument]:
    """Yield the arguments of `set`, or without `edits`, those of `create`."""
    for option in options:
        yield option.argument
        if edits and option.removal:
            yield option.removal


def changed_fields(
    options: Sequence[Option], args: argparse.Namespace, current: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the fields of a resource that the given options change. Raises CommandError."""
    changes: dict[str, Any] = {}
    for option in options:
        if not option.is_given(args):
            continue
        old = changes.get(option.field, current.get(option.field))
        if option.subfield:
            parent = dict(old or {})
            parent[option.subfield] = option.updated(args, parent.get(option.subfield))
            changes[option.field] = {
                key: new for key, new in parent.items() if new not in (None, {})
            }
        else:
            changes[option.field] = option.updated(args, old)
    return changes


def or_unset(parse: Callable[[str], object], word: str = "default") -> Callable[[str], object]:
    """Extend a parser so that `word` stands for None."""
    return lambda text: None if text == word else parse(text)


def remove_option(flag: str, field: str, text: str = "", **settings: Any) -> Argument:
    """Return the option `--remove-X` for the list that the option `--X` adds to."""
    return argument(
        f"--remove-{flag.removeprefix('--').removeprefix('allow-')}",
        dest=f"remove_{field}",
        nargs="+",
        action="extend",
        help=text or f"undo {flag} for these items",
        **settings,
    )


def edited_list(
    field: str,
    items: Collection[Any],
    added: Sequence[Any] | None = None,
    removed: Sequence[Any] | None = None,
) -> list[Any]:
    """Return a list after removing some items, and then adding those that it lacks.

    Raises:
        CommandError: An item to remove is missing. A typo must not be taken for success.
    """
    for item in removed or ():
        if item not in items:
            advice = did_you_mean(str(item), map(str, items)) or f"; it has {_text([*items])}"
            raise CommandError(f"{field} does not contain {_text(item)}{advice}")
    edited = [item for item in items if item not in (removed or ())]
    for item in added or ():
        if item not in edited:
            edited.append(item)
    return edited


def diff_lines(path: str, before: Any, after: Any, unset: str = "") -> Iterator[str]:
    """Yield a line for each field under `path` that differs between two JSON values.

    `unset` precedes the value of a field that had none.
    """
    if path and not (before or after) and before != after:
        yield f"{path}: {_text(before)} -> {_text(after)}"
    elif isinstance(before, dict | None) and isinstance(after, dict | None):
        before, after = before or {}, after or {}
        for name in before | after:
            yield from diff_lines(
                f"{path}.{name}".lstrip("."), before.get(name), after.get(name), unset
            )
    elif isinstance(before, list | None) and isinstance(after, list | None):
        old, new = [*map(_text, before or ())], [*map(_text, after or ())]
        for kind, start, end, new_start, new_end in SequenceMatcher(None, old, new).get_opcodes():
            if kind != "equal":
                yield from (f"{path}: - {text}" for text in old[start:end])
                yield from (f"{path}: + {text}" for text in new[new_start:new_end])
    elif before != after:
        yield f"{path}: {unset if before is None else f'{_text(before)} -> '}{_text(after)}"


def _text(value: object) -> str:
    return json.dumps(value, ensure_ascii=False)
