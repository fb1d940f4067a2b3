"""Per-format request layouts: the fields to read, and where files, tools and names appear.

Providers keep adding fields. Everything in a call except the caller's own data is therefore
searched, at any depth, for fields whose names suggest a model, a tool or stored state.
"""

import fnmatch
import re
from collections.abc import Iterable, Mapping
from typing import Final

from smartgw.features.models.data.provider_fields import (
    ANSWER_COUNTS,
    DATA_FIELDS,
    OUTPUT_LIMITS,
    OUTPUT_MINIMUMS,
    ROUTING_PATTERNS,
    SERVER_SETTINGS,
    TOOL_FIELDS,
)
from smartgw_hosts.cache import KIB, Cache

OPTION_GROUPS: Final = (
    "options",
    "parameters",
    "sampling_params",
    "generation_config",
    "extra_body",
)
"""Nested objects in which engines and other proxies also accept output limits."""
FILE_TYPES: Final = frozenset(
    (
        "image",
        "image_url",
        "input_image",
        "input_audio",
        "audio_url",
        "input_video",
        "video_url",
        "file",
        "input_file",
        "document",
        "computer_screenshot",
        "image_generation_call",
    )
)
"""Values of `type` for objects that contain a file."""
_PART_LISTS: Final = ("content", "output")
"""Fields that list the content parts of a message, a document or a tool's result."""
_WIDEST_CHARACTER: Final = 4
"""The bytes that each character takes in a `str` that has even one emoji."""
_FIELD_BYTES: Final = 300
"""The memory of a cached `BodyField`, without its name."""

# What a string refers to. These are integers because the parser checks one for every string.
MODEL_NAME: Final = 1
"""A model or an adapter."""
STORED_ID: Final = 2
"""A stored response that the call continues."""
COMPARED_ID: Final = 3
"""An earlier response that the provider only compares the call with, to explain cache misses."""
ITEM_ID: Final = 4
"""An item of an earlier response, which the call contains in full."""
STORED_ITEM_ID: Final = 5
"""An item that the server has to look up."""
MEDIA_ID: Final = 6
"""The `uuid` of a content part, which vLLM uses as the key of a cache that all callers share."""

# These patterns match folded names.
_MODEL_FIELD: Final = re.compile(r"(?:model|lora|adapter)s?(?:id|name|path|request)?s?\Z")
_STORED_FIELD: Final = re.compile(r"previous(?:response|message|conversation|thread|interaction)id")
_DATA_FIELD: Final = re.compile(r"metadata|schema\Z|\Aproperties\Z")


def fold(name: str) -> str:
    """Normalize a field name the way the most lenient JSON decoders do.

    Go ignores case, even for the Kelvin sign and the long s. Other decoders also accept camel case,
    or stop at a NUL. A leading underscore marks a private field and is kept.
    """
    if not name.isascii():
        name = name.upper().casefold()
    name = name.partition("\0")[0].lower()
    return name[:1] + name[1:].replace("_", "").replace("-", "")


_ROUTING_FIELD: Final = re.compile(
    "|".join([fnmatch.translate(fold(pattern)) for pattern in sorted(ROUTING_PATTERNS)])
)


def is_routing(name: str) -> bool:
    """Return whether a top-level field would select another model, server or account."""
    return _ROUTING_FIELD.match(fold(name)) is not None


def names_model(name: str) -> bool:
    """Return whether a field's name suggests that its value is a model or an adapter."""
    return _MODEL_FIELD.search(fold(name)) is not None


class BodyLayout:
    """What the gateway knows about one position in a JSON body.

    Attributes:
        fields: the fields that it reads if the value is an object.
        spellings: their names by `fold`. A host might accept any other spelling in their place.
        item: the layout of each item if the value is an array.
        carriers: for an object whose `type` decides what it contains, the field that carries
            file data in each type. None if the type does not matter.
        is_data: a string at this position is file data if it is base64 or a `data:` URL.
        is_item: an object at this position may refer to an item that the host has stored.
        is_tool: an object at this position defines a tool.
        is_searched: the names of an object's other fields decide their layouts.
        is_top_level: a server may read an object's fields as settings of the whole call.
        mention: what a string at this position refers to, such as `MODEL_NAME`, or 0.
    """

    __slots__ = (
        "_cache",
        "_cached_fields",
        "carriers",
        "fields",
        "is_data",
        "is_item",
        "is_searched",
        "is_tool",
        "is_top_level",
        "item",
        "mention",
        "spellings",
    )

    def __init__(
        self,
        fields: Mapping[str, BodyLayout] | None = None,
        *,
        item: BodyLayout | None = None,
        carriers: Mapping[str, str] | None = None,
        is_data: bool = False,
        is_item: bool = False,
        is_tool: bool = False,
        is_searched: bool = False,
        is_top_level: bool = False,
        mention: int = 0,
    ) -> None:
        self.fields = dict(fields or {})
        self.carriers = None if carriers is None else dict(carriers)
        if carriers is not None:
            self.fields["type"] = BodyLayout()
        self.spellings = {fold(name): name for name in self.fields}
        self.item = item
        self.is_data = is_data
        self.is_item = is_item
        self.is_tool = is_tool
        self.is_searched = is_searched or is_tool or is_top_level
        self.is_top_level = is_top_level
        self.mention = mention
        self._cached_fields: dict[bytes, BodyField] = {}
        self._cache: Cache[bytes, BodyField] = Cache(256 * KIB, self._cached_fields)

    def field(self, name: bytes) -> BodyField:
        """Return what a name means in an object at this position. Conversations repeat a few."""
        field = self._cached_fields.get(name)
        if field is None:
            field = BodyField(name.decode(), self)
            self._cache.put(name, field, _FIELD_BYTES + 2 * len(name) + field.memory)
        return field


class BodyField:
    """What a field's name means in an object with a given layout.

    Attributes:
        name: the unescaped name.
        memory: the bytes that the characters of `name` take, beyond their size in the body.
        layout: the layout of the field's value.
        known_name: the layout's field that a host might take this one for, or empty.
        is_refused: whether a call must not have this field.
        is_type, is_uuid: whether this is the object's `type`, or some spelling of `uuid`.
        is_file: whether the field makes its object a file.
        may_list_parts: whether an array in this field has content parts, in a message.
    """

    __slots__ = (
        "is_file",
        "is_refused",
        "is_type",
        "is_uuid",
        "known_name",
        "layout",
        "may_list_parts",
        "memory",
        "name",
    )

    def __init__(self, name: str, parent: BodyLayout) -> None:
        folded = fold(name)
        self.name = name
        self.memory = 0 if name.isascii() else _WIDEST_CHARACTER * len(name)
        self.known_name = parent.spellings.get(folded, "")
        self.layout: BodyLayout = parent.fields.get(self.known_name) or _layout_by_name(
            name, parent
        )
        is_misspelled = self.known_name not in ("", name)
        self.is_refused = is_misspelled or self.layout is ROUTING or self.layout is TOP_LEVEL_ONLY
        self.is_type = name == "type"
        self.is_uuid = folded == "uuid"
        # vLLM accepts such a part without a type.
        self.is_file = name in FILE_TYPES and name in parent.fields and parent.carriers is not None
        self.may_list_parts = folded in _PART_LISTS


PLAIN: Final = BodyLayout()
"""A value that contains no files and no fields that the gateway reads."""
TOP_LEVEL_ONLY: Final = BodyLayout()
"""A field that must not appear at this position."""
ROUTING: Final = BodyLayout()
"""A field that would bypass a key's model restrictions and the model's price."""
BARE_FILE: Final = BodyLayout(is_data=True)
"""A string that is a file by itself, without an object that describes it."""
_SEARCHED: Final = BodyLayout(is_searched=True)
_SEARCHED.item = _SEARCHED
_MODELS: Final = BodyLayout(mention=MODEL_NAME)
_MODELS.item = _MODELS
_STORED: Final = BodyLayout(mention=STORED_ID)
_COMPARED: Final = BodyLayout(mention=COMPARED_ID)
ITEM: Final = BodyLayout(mention=ITEM_ID)
"""The `id` of an input item."""
# A shell's environment says whether the caller or the provider runs it.
_ENVIRONMENT: Final = BodyLayout({"type": PLAIN}, is_tool=True)
_TOOL: Final = BodyLayout({"type": PLAIN, "environment": _ENVIRONMENT}, is_tool=True)
_TOOL_CHANGE: Final = BodyLayout({"definition": _TOOL, "reference": _TOOL}, is_searched=True)
_TOOL_CHANGES: Final = BodyLayout(item=_TOOL_CHANGE)
_TOOLS: Final = BodyLayout({"add": _TOOL_CHANGES, "replace": _TOOL_CHANGES}, item=_TOOL)


def _layout_by_name(name: str, parent: BodyLayout) -> BodyLayout:
    """Return the layout of a field that its object's layout does not list."""
    if parent is _MODELS:
        return _MODELS
    if not parent.is_searched:
        return PLAIN
    if parent.is_top_level and is_routing(name):
        return ROUTING
    folded = fold(name)
    if name in DATA_FIELDS or _DATA_FIELD.search(folded):
        return PLAIN
    if parent is FIXED_COST and name.lower() == "model":
        return PLAIN  # the call's own model, which `requested_model` checks
    if names_model(name):
        return _MODELS
    if _STORED_FIELD.fullmatch(folded):
        return _STORED
    if folded == "tools":
        return _TOOLS
    return _TOOL_CHANGE if folded == "tool" else _SEARCHED


def _plain(names: Iterable[str]) -> dict[str, BodyLayout]:
    return dict.fromkeys(names, PLAIN)


def _content(part: BodyLayout) -> BodyLayout:
    """Return the layout of a message whose `content` is a list of parts."""
    return BodyLayout({"content": BodyLayout(item=part), "tools": _TOOLS})


_DATA: Final = BodyLayout(is_data=True)
_URL: Final = BodyLayout({"url": _DATA}, is_data=True)

_CHAT_FILES: Final = {
    "image_url": _URL,
    "audio_url": _URL,
    "video_url": _URL,
    "input_audio": BodyLayout({"data": _DATA}),
    "input_video": BodyLayout({"data": _DATA}),
    "file": BodyLayout({"file_data": _DATA}),
}
_CHAT_PART: Final = BodyLayout(_CHAT_FILES, carriers={name: name for name in _CHAT_FILES})
_CHAT_MESSAGES: Final = BodyLayout(item=_content(_CHAT_PART))

_RESPONSES_PART: Final = BodyLayout(
    {"image_url": _URL, "file_data": _DATA, "input_audio": BodyLayout({"data": _DATA})},
    carriers={"input_image": "image_url", "input_file": "file_data", "input_audio": "input_audio"},
)
_RESPONSES_ITEM: Final = BodyLayout(
    {
        "id": ITEM,
        "approval_request_id": BodyLayout(mention=ITEM_ID),
        "content": BodyLayout(item=_RESPONSES_PART),
        "output": BodyLayout(
            {"image_url": _DATA},
            item=_RESPONSES_PART,
            carriers={"computer_screenshot": "image_url"},
        ),
        "outputs": BodyLayout(item=BodyLayout({"url": _DATA}, carriers={"image": "url"})),
        "result": _DATA,
    },
    carriers={
        "": "content",
        "message": "content",
        "function_call_output": "output",
        "custom_tool_call_output": "output",
        "computer_call_output": "output",
        "code_interpreter_call": "outputs",
        "image_generation_call": "result",
    },
    is_item=True,
    is_searched=True,
)

_IMAGE_BLOCK: Final = BodyLayout(
    {"source": BodyLayout({"data": _DATA}, carriers={"base64": "data"})},
    carriers={"image": "source"},
)
_SOURCE: Final = BodyLayout(
    {"data": _DATA, "url": _DATA, "content": BodyLayout(item=_IMAGE_BLOCK)},
    carriers={"base64": "data", "url": "url", "content": "content"},
)
_FILE_BLOCKS: Final = {"image": "source", "document": "source"}
_FILE_BLOCK: Final = BodyLayout({"source": _SOURCE}, carriers=_FILE_BLOCKS)
_TOOL_RESULT: Final = BodyLayout(
    {"content": _FILE_BLOCK}, item=_FILE_BLOCK, carriers={"web_fetch_result": "content"}
)
_BLOCK: Final = BodyLayout(
    # `from` and `to` only record which models served an earlier turn.
    {"source": _SOURCE, "content": _TOOL_RESULT, "from": PLAIN, "to": PLAIN},
    carriers={**_FILE_BLOCKS, "tool_result": "content", "web_fetch_tool_result": "content"},
    is_searched=True,
)

_OPTIONS: Final = _plain((*OUTPUT_LIMITS, *OUTPUT_MINIMUMS, *ANSWER_COUNTS))
_SETTINGS: Final = ("model", "stream", "store", "background")
_STORED_STATE: Final = ("previous_response_id", "conversation", "request_id")
_INPUTS: Final = (
    "input",
    "messages",
    "prompt",
    "prompt_embeds",
    "previous_input_messages",
    # Reranking and scoring
    "query",
    "queries",
    "documents",
    "items",
    "text_1",
    "text_2",
    "data_1",
    "data_2",
)
_VLLM_ARGUMENTS: Final = BodyLayout(is_top_level=True)
# Proxies such as LiteLLM merge this object into the top level, after the gateway has checked it.
_EXTRA_BODY: Final = BodyLayout(
    {
        **_OPTIONS,
        "vllm_xargs": _VLLM_ARGUMENTS,
        **dict.fromkeys(
            (*_SETTINGS, *_STORED_STATE, *_INPUTS, *TOOL_FIELDS, "stream_options", "extra_body"),
            TOP_LEVEL_ONLY,
        ),
    },
    is_top_level=True,
)
_ANY_BODY: Final = {
    "vllm_xargs": _VLLM_ARGUMENTS,
    "extra_body": _EXTRA_BODY,
    "diagnostics": BodyLayout({"previous_message_id": _COMPARED}, is_searched=True),
    "prompt_cache_options": BodyLayout({"comparison_response_id": _COMPARED}, is_searched=True),
}
_EVERY_CALL: Final = {
    **_plain(_SETTINGS),
    **_ANY_BODY,
    "stream_options": BodyLayout(_plain(("include_usage",))),
}
_GENERATION: Final = {
    **_OPTIONS,
    **dict.fromkeys(OPTION_GROUPS, BodyLayout(_OPTIONS, is_searched=True)),
    **_EVERY_CALL,
}
_DOCUMENTS: Final = BodyLayout({"content": BodyLayout(item=_CHAT_PART)}, item=_content(_CHAT_PART))


def _call(fields: Mapping[str, BodyLayout]) -> BodyLayout:
    return BodyLayout(fields, is_top_level=True)


FIXED_COST: Final = _call({**_ANY_BODY, "parameters": _SEARCHED})
CHAT: Final = _call({**_GENERATION, "messages": _CHAT_MESSAGES})
COMPLETIONS: Final = _call({**_GENERATION, **_plain(("prompt", "prompt_embeds"))})
RESPONSES: Final = _call(
    {
        **_GENERATION,
        **_plain(_STORED_STATE),
        "previous_response_id": _STORED,
        "input": BodyLayout(item=_RESPONSES_ITEM),
    }
)
MESSAGES: Final = _call({**_GENERATION, "messages": BodyLayout(item=_content(_BLOCK))})
EMBEDDINGS: Final = _call({**_EVERY_CALL, "input": PLAIN, "messages": _CHAT_MESSAGES})
MODERATIONS: Final = _call({**_EVERY_CALL, "input": BodyLayout(item=_CHAT_PART)})
RERANK: Final = _call({**_EVERY_CALL, **dict.fromkeys(("query", "documents", "texts"), _DOCUMENTS)})
SCORE: Final = _call({**_EVERY_CALL, **dict.fromkeys(("text_1", "text_2"), _DOCUMENTS)})

_IMAGES: Final = BodyLayout(item=BARE_FILE)
OLLAMA: Final = _call(
    {
        **_GENERATION,
        **_plain((*SERVER_SETTINGS, "template", "input")),
        "images": _IMAGES,
        "messages": BodyLayout(item=BodyLayout({"images": _IMAGES})),
    }
)
