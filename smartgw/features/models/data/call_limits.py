"""Applies a caller's limits to the tools and the further models that a call names."""

from collections.abc import Callable
from typing import Final

from smartgw.features.models.data.body_reader import BadCall, pointer_to
from smartgw.features.models.data.held_body import HeldBody
from smartgw.features.models.data.layouts import MODEL_NAME
from smartgw.features.models.data.provider_fields import (
    FEE_TOOLS,
    READ_ONLY_TOOLS,
    TOKEN_TOOLS,
    tool_name,
)
from smartgw.routing.access_config import MAX_TEXT, LlmConfig

_FREE_MODERATION: Final = "omni-moderation-"


def check_tools(body: HeldBody, llm: LlmConfig, app_id: str) -> None:
    """Refuse a provider's tool that a budget or a model limit would not cover. Raises BadCall."""
    for tool, field in body.provider_tools().items():
        if tool in TOKEN_TOOLS or tool in FEE_TOOLS or tool in map(tool_name, llm.tools):
            continue
        raise BadCall(
            f"the provider's tool `{tool}` may cost more than this caller's limits can count; "
            f"remove it, or ask the operator to add it to `llm.tools` of app {app_id} "
            "(smartgw models set --llm-tools)",
            pointer_to(field),
        )


def paid_tools(body: HeldBody) -> list[str]:
    """Return a call's tools that the provider bills apart from the call's tokens."""
    return [tool for tool in body.provider_tools() if tool not in TOKEN_TOOLS]


def has_writing_tools(body: HeldBody) -> bool:
    """Return whether the provider may run a tool that changes something, such as an MCP tool."""
    return not READ_ONLY_TOOLS.issuperset(body.provider_tools())


def check_models(body: HeldBody, name_at_server: Callable[[str], str | None]) -> None:
    """Check each model or adapter besides the call's `model`, and rename it for the server.

    Args:
        name_at_server: returns the name to send for a model, or None if the call may not use it.

    Raises:
        BadCall: the call names a model that it may not use.
    """
    for mention in body.mentions:
        if mention.kind != MODEL_NAME:
            continue
        name = mention.text.decode(errors="replace")
        if mention.field == "moderation" and name.startswith(_FREE_MODERATION):
            continue
        renamed = name_at_server(name)
        if renamed is None:
            raise BadCall(
                f"`{mention.field[:64]}` names the model or adapter '{name[:MAX_TEXT]}'; remove "
                "it, or choose one from GET /v1/models that the same server provides",
                pointer_to(mention.field),
            )
        body.replace(mention, renamed)
