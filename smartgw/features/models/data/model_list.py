"""Filters what a host reveals about its models."""

import json
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Final
from urllib.parse import unquote_to_bytes

from smartgw.features.models.data.ollama import resolve_tag
from smartgw.routing.consumer import Consumer, may_use_model

MAX_BYTES: Final = 1 << 20
"""Maximum size of a model list that the gateway parses."""
_PATH: Final = b"/v1/models"


def retrieved_model(method: bytes, target: bytes) -> str | None:
    """Return the model in `GET /v1/models/{model}`, or None for any other request."""
    path = target.partition(b"?")[0]
    if method not in (b"GET", b"HEAD") or not path.startswith(_PATH + b"/"):
        return None
    return unquote_to_bytes(path[len(_PATH) + 1 :]).decode(errors="replace")


class ModelListFilter:
    """Collects a JSON response, and keeps the part that a caller may see."""

    def __init__(self, select: Callable[[Mapping[str, object]], object]) -> None:
        self._select = select
        self._body = bytearray()

    def feed(self, payload: bytes) -> None:
        """Collect the next part of the response."""
        if len(self._body) <= MAX_BYTES:
            self._body += payload

    def finish(self) -> bytes:
        """Return the filtered response. An invalid or oversized response counts as empty."""
        # The encoder runs out of stack at a smaller depth than the parser.
        with suppress(ValueError, RecursionError):
            document = json.loads(self._body) if len(self._body) <= MAX_BYTES else None
            if isinstance(document, dict):
                return self._filtered(document)
        return self._filtered({})

    def _filtered(self, document: Mapping[str, object]) -> bytes:
        return json.dumps(self._select(document)).encode() + b"\n"


def list_filter(consumer: Consumer, method: bytes, target: bytes) -> ModelListFilter | None:
    """Return a filter that keeps the models that a key may use, if the request lists models.

    Other fields are dropped because they also reveal model names: `models` in llama.cpp, and
    `first_id` and `last_id` in Anthropic's API.
    """
    operation = method, target.partition(b"?")[0]
    if operation == (b"GET", _PATH):
        return ModelListFilter(partial(_allowed_models, consumer))
    if operation == (b"GET", b"/api/tags"):
        return ModelListFilter(partial(_allowed_tags, consumer))
    return None


def _allowed_models(consumer: Consumer, document: Mapping[str, object]) -> object:
    models = _by_name(document.get("data"), "id")
    allowed = [models[name] for name in models if may_use_model(consumer, name)]
    return {"object": "list", "data": allowed}


def _allowed_tags(consumer: Consumer, document: Mapping[str, object]) -> object:
    models = _by_name(document.get("models"), "name")
    allows = partial(may_use_model, consumer)
    return {"models": [models[name] for name in models if allows(resolve_tag(name, allows))]}


def _by_name(listed: object, field: str) -> dict[str, object]:
    if not isinstance(listed, list):
        return {}
    return {
        model[field]: model
        for model in listed
        if isinstance(model, dict) and isinstance(model.get(field), str)
    }
