"""Per-format request layouts: the fields to read and where files appear."""

from collections.abc import Iterable, Mapping
from typing import Final

from smartgw_hosts.cache import KIB, Cache

OUTPUT_LIMITS: Final = (
    "max_tokens",
    "max_completion_tokens",
    "max_output_tokens",
    "n_predict",  # llama.cpp, where it overrides max_tokens
    "num_predict",  # Ollama
    "max_new_tokens",  # SGLang, TGI
    "max_length",  # KoboldCpp
)
"""Fields that limit the number of generated tokens in at least one engine."""
OUTPUT_MINIMUMS: Final = ("min_tokens", "min_new_tokens")
"""Fields that make an engine generate at least this many tokens."""
ANSWER_COUNTS: Final = ("n", "best_of", "n_cmpl", "num_return_sequences", "num_beams")
"""Fields that multiply the output."""
OPTION_GROUPS: Final = (
    "options",
    "parameters",
    "sampling_params",
    "generation_config",
    "extra_body",
)
"""Nested objects in which engines and other proxies also accept the fields above."""
_CACHE_TRANSFERS: Final = ("kv_transfer_params", "ec_transfer_params")
"""Fields that make vLLM load any caller's cache entries, from a server that the call names."""
_ROUTING_FIELDS: Final = (
    *_CACHE_TRANSFERS,
    # OpenRouter and Vercel
    "models",
    "route",
    "provider",
    "preset",
    "providerOptions",
    # LiteLLM
    "fallbacks",
    "context_window_fallbacks",
    "context_window_fallback_dict",
    "content_policy_fallbacks",
    "model_list",
    "model_id",
    "deployment_id",
    "custom_llm_provider",
    "user_config",
    "router_settings_override",
    "api_base",
    "base_url",
    "api_key",
    "api_version",
    "organization",
    "headers",
    "extra_headers",
    "litellm_credential_name",
    "azure_ad_token",
    "aws_access_key_id",
    "aws_secret_access_key",
    "aws_session_token",
    "aws_role_name",
    "aws_profile_name",
    "aws_region_name",
    "aws_bedrock_runtime_endpoint",
    "vertex_credentials",
    "vertex_project",
    "vertex_location",
    "mock_response",  # can fake a 429, which starts a cooldown
    "mock_testing_fallbacks",
    "mock_testing_context_fallbacks",
    "mock_testing_content_policy_fallbacks",
    "mock_testing_rate_limit_error",
)
"""Fields that make a provider use another model, destination or account."""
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


def fold(name: str) -> str:
    """Normalize a field name the way the most lenient JSON decoders do.

    Go ignores case, even for the Kelvin sign and the long s. Other decoders also accept camel case,
    or stop at a NUL. A leading underscore marks a private field and is kept.
    """
    if not name.isascii():
        name = name.upper().casefold()
    name = name.partition("\0")[0].lower()
    return name[:1] + name[1:].replace("_", "").replace("-", "")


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
    """

    __slots__ = (
        "_cache",
        "_cached_fields",
        "carriers",
        "fields",
        "is_data",
        "is_item",
        "item",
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
    ) -> None:
        self.fields = dict(fields or {})
        self.carriers = None if carriers is None else dict(carriers)
        if carriers is not None:
            self.fields["type"] = BodyLayout()
        self.spellings = {fold(name): name for name in self.fields}
        self.item = item
        self.is_data = is_data
        self.is_item = is_item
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
        self.layout: BodyLayout = parent.fields.get(self.known_name, PLAIN)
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


def _plain(names: Iterable[str]) -> dict[str, BodyLayout]:
    return dict.fromkeys(names, PLAIN)


def _content(part: BodyLayout) -> BodyLayout:
    """Return the layout of a message whose `content` is a list of parts."""
    return BodyLayout({"content": BodyLayout(item=part)})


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
        "id": PLAIN,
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
    {"source": _SOURCE, "content": _TOOL_RESULT},
    carriers={**_FILE_BLOCKS, "tool_result": "content", "web_fetch_tool_result": "content"},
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
_ROUTING: Final = dict.fromkeys(_ROUTING_FIELDS, ROUTING)
_VLLM_ARGUMENTS: Final = BodyLayout(dict.fromkeys(_CACHE_TRANSFERS, ROUTING))
# Proxies such as LiteLLM merge this object into the top level, after the gateway has checked it.
_EXTRA_BODY: Final = BodyLayout(
    {
        **_OPTIONS,
        **_ROUTING,
        "vllm_xargs": _VLLM_ARGUMENTS,
        **dict.fromkeys(
            (*_SETTINGS, *_STORED_STATE, *_INPUTS, "stream_options", "extra_body"), TOP_LEVEL_ONLY
        ),
    }
)
_EVERY_CALL: Final = {
    **_plain(_SETTINGS),
    **_ROUTING,
    "stream_options": BodyLayout(_plain(("include_usage",))),
    "vllm_xargs": _VLLM_ARGUMENTS,
    "extra_body": _EXTRA_BODY,
}
_GENERATION: Final = {
    **_OPTIONS,
    **dict.fromkeys(OPTION_GROUPS, BodyLayout(_OPTIONS)),
    **_EVERY_CALL,
}
_DOCUMENTS: Final = BodyLayout({"content": BodyLayout(item=_CHAT_PART)}, item=_content(_CHAT_PART))

FIXED_COST: Final = BodyLayout(
    {**_ROUTING, "vllm_xargs": _VLLM_ARGUMENTS, "extra_body": _EXTRA_BODY}
)
FORBIDDEN_IN_FORMS: Final = frozenset(name.encode() for name in (*_ROUTING_FIELDS, "extra_body"))
"""Names that a multipart form must not contain."""
CHAT: Final = BodyLayout({**_GENERATION, "messages": _CHAT_MESSAGES})
COMPLETIONS: Final = BodyLayout({**_GENERATION, **_plain(("prompt", "prompt_embeds"))})
RESPONSES: Final = BodyLayout(
    {**_GENERATION, **_plain(_STORED_STATE), "input": BodyLayout(item=_RESPONSES_ITEM)}
)
MESSAGES: Final = BodyLayout({**_GENERATION, "messages": BodyLayout(item=_content(_BLOCK))})
EMBEDDINGS: Final = BodyLayout({**_EVERY_CALL, "input": PLAIN, "messages": _CHAT_MESSAGES})
MODERATIONS: Final = BodyLayout({**_EVERY_CALL, "input": BodyLayout(item=_CHAT_PART)})
RERANK: Final = BodyLayout(
    {**_EVERY_CALL, **dict.fromkeys(("query", "documents", "texts"), _DOCUMENTS)}
)
SCORE: Final = BodyLayout({**_EVERY_CALL, **dict.fromkeys(("text_1", "text_2"), _DOCUMENTS)})

OLLAMA_SERVER_FIELDS: Final = ("keep_alive", "shift", "_debug_render_only")
"""Fields that make Ollama unload or reload a model, or reveal its system prompt."""
_IMAGES: Final = BodyLayout(item=BARE_FILE)
OLLAMA: Final = BodyLayout(
    {
        **_GENERATION,
        **_plain((*OLLAMA_SERVER_FIELDS, "template", "input")),
        "images": _IMAGES,
        "messages": BodyLayout(item=BodyLayout({"images": _IMAGES})),
    }
)
