"""The calls of OpenAI's and Anthropic's APIs, which a host may serve with and without `/v1`.

A host whose base path ends in a version removes the client's `/v1` from these calls. Gateways
apply the guards of either spelling to both, unless the app's hosts announce `one_spelling`.
"""

import re
from typing import Final

VERSION: Final = b"/v1"

_POSTED: Final = (
    b"/chat/completions",
    b"/completions",
    b"/embeddings",
    b"/responses",
    b"/messages",
    b"/messages/count_tokens",
    b"/moderations",
    b"/rerank",
    b"/audio/speech",
    b"/audio/transcriptions",
    b"/audio/translations",
    b"/images/generations",
    b"/images/edits",
    b"/images/variations",
)
PATHS: Final = (*_POSTED, b"/models")
"""The path of every call, without its version, starts with one of these."""

_CALL: Final = re.compile(
    rb"POST (?:%b)(?:\?|\Z)" % b"|".join(_POSTED)
    + rb"|(?:GET|HEAD) /models(?:[?/]|\Z)"
    + rb"|[A-Z]+ /responses/resp_"
)


def is_model_call(method: bytes, target: bytes) -> bool:
    """Return whether a request is a model call that has no version."""
    return _CALL.match(method + b" " + target) is not None


def is_versioned_model_call(method: bytes, target: bytes) -> bool:
    """Return whether a request is a model call that starts with `VERSION`."""
    return target.startswith(VERSION) and is_model_call(method, target.removeprefix(VERSION))
