"""What each provider's request fields, tools and usage amounts mean for a caller's limits.

A name that is missing here falls under a rule, so these tables may lag behind the providers:

- A request field passes, and `layouts` searches it for models, tools and stored state.
- A tool needs the operator's permission if the caller has a limit.
- A usage amount makes the call cost at least its reservation.

`tests/e2e/features/models/test_provider_fields.py` compares the tables with the official SDKs.
"""

import re
from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True, slots=True)
class Provider:
    """One provider's names. Each attribute is a list that is separated by spaces.

    Attributes:
        ordinary: request fields that need no more than the general rules.
        data: fields, at any depth, that hold the caller's own data and are not searched.
        output_limits, output_minimums: fields that bound the number of generated tokens.
        answer_counts: fields that multiply the output.
        hidden_work: fields that cause work which a stream does not show until it ends.
        stateful: fields that make a server store or read state, so that a call cannot be repeated.
        threads: fields that let a later call refer to the reply by its ID.
        routing: patterns for fields that select another model, server or account.
        server_settings: fields that affect the server's other callers.
        tool_fields: fields that turn on one of the provider's tools, which has the field's name.
        client_tools: tools that the caller runs.
        token_tools: tools that the provider runs, and bills only as tokens in the call's usage.
        fee_tools: like `token_tools`, with a small fee for each use.
        unmetered_tools: tools that are billed by time, by storage or as another model.
        read_only_tools: those of the provider's tools that change nothing if they run twice.
        visible_tools: those of the paid tools whose every use shows in the response.
        usage: the paths of amounts in `usage` that are counted, are part of a count or are free.
    """

    ordinary: str = ""
    data: str = ""
    output_limits: str = ""
    output_minimums: str = ""
    answer_counts: str = ""
    hidden_work: str = ""
    stateful: str = ""
    threads: str = ""
    routing: str = ""
    server_settings: str = ""
    tool_fields: str = ""
    client_tools: str = ""
    token_tools: str = ""
    fee_tools: str = ""
    unmetered_tools: str = ""
    read_only_tools: str = ""
    visible_tools: str = ""
    usage: str = ""


OPENAI: Final = Provider(
    ordinary="""
        access_programs background_options dimensions echo encoding_format frequency_penalty
        function_call image include instructions logprobs max_tool_calls modalities model moderation
        parallel_tool_calls personality presence_penalty prompt_cache_key prompt_cache_options
        prompt_cache_retention safety_identifier seed service_tier stop storage_routing stream
        stream_options suffix temperature text tool_choice tools top_logprobs top_p truncation user
        verbosity
    """,
    data="""
        action annotations arguments format function functions headers input logit_bias messages
        metadata output_schema parameters prompt response_format svg_usage variables
    """,
    output_limits="max_tokens max_completion_tokens max_output_tokens",
    answer_counts="n best_of",
    hidden_work="audio background context_management prediction reasoning reasoning_effort",
    stateful="background conversation previous_response_id store",
    tool_fields="multi_agent web_search_options",
    client_tools="""
        apply_patch computer computer_use_preview custom function local local_shell namespace shell
    """,
    token_tools="clock mcp tool_search",
    fee_tools="web_search web_search_options web_search_preview",
    unmetered_tools="""
        code_interpreter container_auto container_reference file_search image_generation multi_agent
        programmatic_tool_calling video_read
    """,
    read_only_tools="""
        clock file_search image_generation tool_search video_read web_search web_search_options
        web_search_preview
    """,
    visible_tools="code_interpreter file_search image_generation web_search web_search_preview",
    usage="""
        completion_tokens completion_tokens_details input_tokens input_tokens_details output_tokens
        output_tokens_details prompt_tokens prompt_tokens_details total_tokens
    """,
)
ANTHROPIC: Final = Provider(
    ordinary="""
        billing_policy cache_control container fallback_credit_token inference_geo model
        output_config resumption server_timeout_minutes service_tier speed stop_sequences stream
        system temperature tool_choice tools top_k top_p
    """,
    data="configs input input_examples input_schema messages metadata output_format",
    output_limits="max_tokens",
    hidden_work="compaction context_management thinking",
    stateful="mcp_servers thread",
    threads="diagnostics thread",
    routing="fallbacks",
    client_tools="""
        bash browser_toolset computer computer_toolset custom memory text_editor tool_reference
        wait
    """,
    token_tools="mcp_toolset tool_search_tool_bm25 tool_search_tool_regex web_fetch",
    fee_tools="web_search",
    unmetered_tools="advisor code_execution",
    read_only_tools="advisor tool_search_tool_bm25 tool_search_tool_regex web_fetch web_search",
    visible_tools="advisor code_execution web_search",
    usage="""
        cache_creation cache_creation_input_tokens cache_read_input_tokens input_tokens iterations
        output_tokens output_tokens_details server_tool_use.web_fetch_requests
    """,
)
OLLAMA: Final = Provider(
    data="format",
    output_limits="num_predict",
    server_settings="_debug_render_only keep_alive runner shift",
    usage="eval_count prompt_eval_cached_count prompt_eval_count",
)
ENGINES: Final = Provider(
    data="""
        chat_template_kwargs documents guided_json items json_schema queries query
        structured_outputs
    """,
    output_limits="max_length max_new_tokens n_predict",
    output_minimums="min_new_tokens min_tokens",
    answer_counts="n_cmpl num_beams num_return_sequences",
    hidden_work="use_beam_search",
    # These make vLLM load any caller's cache entries, from a server that the call names.
    routing="*_transfer_params",
    usage="reasoning_tokens",
)
"""vLLM, SGLang, TGI, llama.cpp and KoboldCpp."""
RESELLERS: Final = Provider(
    data="provider_data provider_specific_fields",
    hidden_work="extra_body",
    # `mock_response` can fake a 429, which starts a cooldown.
    routing="""
        *fallbacks *fallback_dict *api_key *credential_name api_base api_version aws_* azure_*
        base_url custom_llm_provider deployment_id extra_headers headers mock_* model_id model_list
        models organization preset provider providerOptions route router_settings_override
        user_config vertex_*
    """,
    tool_fields="plugins search_parameters",
    client_tools="function_declarations functionDeclarations",
    read_only_tools="google_search googleSearch plugins search_parameters",
    usage="""
        cached_tokens context_details num_cached_tokens prompt_cache_hit_tokens
        prompt_cache_miss_tokens prompt_token_details request_count
    """,
)
"""LiteLLM, OpenRouter, Vercel, and hosted providers that extend OpenAI's API."""

_PROVIDERS: Final = (OPENAI, ANTHROPIC, OLLAMA, ENGINES, RESELLERS)


def _all(attribute: str) -> frozenset[str]:
    """Merge the providers' names, because a deployment does not say which provider serves it."""
    return frozenset(name for entry in _PROVIDERS for name in getattr(entry, attribute).split())


DATA_FIELDS: Final = _all("data")
OUTPUT_LIMITS: Final = _all("output_limits")
OUTPUT_MINIMUMS: Final = _all("output_minimums")
ANSWER_COUNTS: Final = _all("answer_counts")
HIDDEN_WORK_FIELDS: Final = _all("hidden_work")
STATEFUL_FIELDS: Final = _all("stateful")
THREAD_FIELDS: Final = _all("threads")
ROUTING_PATTERNS: Final = _all("routing")
SERVER_SETTINGS: Final = _all("server_settings")
TOOL_FIELDS: Final = _all("tool_fields")
STORED_PROMPT: Final = "prompt"
"""In the Responses API, this field names a stored prompt, which brings its own model and tools."""
IMPLICIT_TOOLS: Final = TOOL_FIELDS | {STORED_PROMPT}
"""Tools that run without the model calling them."""
CLIENT_TOOLS: Final = _all("client_tools")
TOKEN_TOOLS: Final = _all("token_tools")
FEE_TOOLS: Final = _all("fee_tools")
READ_ONLY_TOOLS: Final = _all("read_only_tools")
VISIBLE_TOOLS: Final = _all("visible_tools")
KNOWN_USAGE: Final = _all("usage")

_VERSION: Final = re.compile(r"_20\d\d_?\d\d_?\d\d\Z")


def tool_name(tool_type: str) -> str:
    """Return a tool's type without the date of its version, as in `web_search_20250305`."""
    return _VERSION.sub("", tool_type)
