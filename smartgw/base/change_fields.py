"""The top-level fields of a change document, which `smartgw apply` reads and the API receives."""

from typing import Final

RECORD_SECTIONS: Final = ("apps", "rules", "policies", "enrollments", "domains", "zones", "tenants")
"""The fields that map names to records."""
CHANGE_FIELDS: Final = frozenset(
    (*RECORD_SECTIONS, "plugins", "settings", "delete", "manager", "note", "rollout")
)
"""All fields that a file can have."""
