"""Handles what is specific to Ollama's native API."""

import hashlib
import json
from collections.abc import Callable, Iterable, Mapping
from typing import Final

from smartgw.features.models.data.body_reader import BadCall
from smartgw.features.models.data.held_body import MISSING, HeldBody
from smartgw.features.models.data.provider_fields import SERVER_SETTINGS

API_VERSION: Final = "0.24.0"
"""The version that a catalog reports, because its servers may run different versions."""
_SAMPLING_OPTIONS: Final = frozenset(
    (
        "frequency_penalty",
        "min_p",
        "num_keep",
        "num_predict",
        "presence_penalty",
        "repeat_last_n",
        "repeat_penalty",
        "seed",
        "stop",
        "temperature",
        "top_k",
        "top_p",
        "typical_p",
    )
)
"""Options that affect only one call. Others, such as `num_ctx`, reload the model for everyone."""
_PUBLIC_DETAILS: Final = ("capabilities", "details", "model_info", "modified_at", "projector_info")


def without_management(body: HeldBody) -> dict[str, object]:
    """Return the changes that stop an inference call from managing the server.

    These fields are cleared rather than rejected, because many clients send them with every call.

    Raises:
        BadCall: the call has a template or invalid options.
    """
    if body.value("template") not in (MISSING, None, ""):
        # A template is a program that can loop, so the body's size would not bound the prompt.
        raise BadCall("`template` is not allowed; format the prompt and set `raw`", "/template")
    options = body.value("options")
    if options is MISSING or options is None:
        options = {}
    if not isinstance(options, dict):
        raise BadCall("`options` must be an object", "/options")
    changes: dict[str, object] = dict.fromkeys(body.present(SERVER_SETTINGS))
    changes["options"] = {name: options[name] for name in options if name in _SAMPLING_OPTIONS}
    return changes


def resolve_tag(name: str, is_known: Callable[[str], bool]) -> str:
    """Return whichever of `model` and `model:latest` is known, preferring the given spelling."""
    base = name.removesuffix(":latest")
    if is_known(name) or ":" in base.rpartition("/")[2]:
        return name
    other = f"{name}:latest" if base == name else base
    return other if is_known(other) else name


def show_request(body: HeldBody) -> HeldBody:
    """Reduce a call of `/api/show` to its model, which the CLI sends as `name`. Raises BadCall."""
    model = body.value("model")
    if model in (MISSING, None, ""):
        model = body.value("name")
    reduced = HeldBody()
    reduced.feed(json.dumps({} if model is MISSING else {"model": model}).encode())
    reduced.finish()
    return reduced


def public_details(document: Mapping[str, object]) -> object:
    """Filter a response of `/api/show`, which includes file paths and the system prompt."""
    return {name: document[name] for name in _PUBLIC_DETAILS if name in document}


def tags(names: Iterable[str]) -> object:
    """Return a catalog's response to `/api/tags`. `ollama list` needs a digest for each model."""
    return {
        "models": [
            {
                "name": name,
                "model": name,
                "size": 0,
                "digest": hashlib.sha256(name.encode()).hexdigest(),
                "details": {},
            }
            for name in names
        ]
    }
