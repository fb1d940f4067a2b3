"""Prints the names in the types of OpenAI's and Anthropic's SDKs as JSON: `python sdk_types.py`."""

import json
from typing import Literal, get_args, get_origin, get_type_hints

from anthropic.types import beta as claude
from anthropic.types.beta import message_create_params
from openai import types as gpt
from openai.types import chat, responses
from openai.types.beta import response_create_params
from pydantic import BaseModel
from typing_extensions import is_typeddict


def variants(hint):
    """Yield the steps into arrays, and the type there, for each alternative of a type."""
    if get_origin(hint) in (None, Literal, dict):
        yield [], hint
        return
    is_array = "Union" not in str(get_origin(hint)) and "Required" not in str(get_origin(hint))
    for argument in get_args(hint):
        for steps, found in variants(argument):
            yield [0] * is_array + steps, found


def paths(hint, seen=()):
    """Yield the path of every field in a request, with the literal values that it may have."""
    for steps, found in variants(hint):
        if get_origin(found) is Literal:
            yield steps, list(get_args(found))
        elif found is str:
            yield steps, []
        elif is_typeddict(found) and found not in seen:
            for name, field in get_type_hints(found).items():
                yield [*steps, name], None
                for rest, values in paths(field, (*seen, found)):
                    yield [*steps, name, *rest], values


def amounts(model):
    """Yield the dotted path of every number in a `usage` object."""
    for name, field in model.model_fields.items():
        for _, found in variants(field.annotation):
            if found in (int, float):
                yield name
            elif isinstance(found, type) and issubclass(found, BaseModel):
                yield from (f"{name}.{path}" for path in amounts(found))


REQUESTS = [
    ("responses", responses.ResponseCreateParams),
    ("responses", response_create_params.ResponseCreateParams),
    ("chat/completions", chat.CompletionCreateParams),
    ("completions", gpt.CompletionCreateParams),
    ("embeddings", gpt.EmbeddingCreateParams),
    ("messages", message_create_params.MessageCreateParams),
]
USAGE = [gpt.CompletionUsage, responses.ResponseUsage, claude.BetaUsage]
fields = {json.dumps([name, *found]) for name, hint in REQUESTS for found in paths(hint)}
usage = {path for model in USAGE for path in amounts(model)}
print(json.dumps({"fields": [json.loads(text) for text in sorted(fields)], "usage": sorted(usage)}))
