"""How commands present API keys, and find one by its name, its ID or the full key."""

from typing import Final

from smartgw.client.resource import Item, Resource

_NAME_WIDTH: Final = 24


def key_id(text: str) -> str:
    """Extract the ID from a full API key, so that the secret is never sent in a request.

    Any other text is returned unchanged.
    """
    return text.split("_")[1] if text.startswith("sgw_") else text


def _short_name(key: Item) -> str:
    name: str = key["labels"].get("name", "")
    return name if len(name) <= _NAME_WIDTH else f"{name[: _NAME_WIDTH - 3]}..."


KEYS: Final = Resource(
    noun="API key",
    path="/api/v3/keys",
    key="keys",
    columns={
        "KEY": "id",
        "NAME": _short_name,
        "APPS": "apps",
        "SCOPES": "scopes",
        "BUDGET GROUP": "budget_group",
        "EXPIRES": lambda key: "revoked" if key["revoked_at"] else key["expires"] or "never",
        "LAST USED": lambda key: (key["last_used"] or "never")[:10],
    },
    optional=("BUDGET GROUP",),
    create_hint="smartgw api-keys create NAME --app APP",
    name_of=lambda key: key["labels"].get("name"),
    parse=key_id,
)
