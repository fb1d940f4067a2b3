"""Applies `--set` and `--domain` when `smartgw init` runs again, as at every start of a container.

Only options that differ from the previous run are applied. Editing a Compose file or Helm values
therefore takes effect, while a restart never undoes `smartgw config set`.
"""

import json
import time
from collections.abc import Collection, Mapping, Sequence
from typing import Any, Final

from smartgw.client.client import ApiClient
from smartgw.client.errors import CommandError
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.gateways.records import NO_DOMAIN
from smartgw.machine.supervisor.config import read_saved_options
from smartgw_hosts.files import write_atomic

_ATTEMPTS: Final = 15
_RETRY_SECONDS: Final = 1.0


def remember(directory: MachineDirectory, values: Mapping[str, Any]) -> None:
    """Save the values of `--set`, by dotted key. Raises OSError."""
    write_atomic(directory.set_options, json.dumps(values))


def previous_domain(directory: MachineDirectory, first: str) -> str:
    """Return the `--domain` that a container last applied, or `first`. Raises OSError."""
    if not directory.domain_option.exists():
        write_atomic(directory.domain_option, first)
    return directory.domain_option.read_text()


def with_domain(names: Sequence[str], old: str, new: str, *, keep_old: bool) -> list[str]:
    """Return the names with `new` in the position of `old`, unless `new` is already listed.

    A name that another cluster has added therefore remains the first, which URLs and tokens use.
    """
    result = list(names)
    if new not in result:
        result.insert(result.index(old) if old in result else len(result), new)
    return [name for name in result if keep_old or name != old]


def replace_domain(
    api: ApiClient, old: str, new: str, current: Mapping[str, Any], *, chosen: Collection[str]
) -> None:
    """Replace a base domain and its API hostname. Raises CommandError.

    Args:
        current: The settings in effect, by dotted key.
        chosen: The keys of `--set`, whose lists lose nothing.
    """
    changes = {}
    for key, prefix in (("base_domains", ""), ("hostnames", "api.")):
        # Clusters without a domain still use the placeholder.
        keep_old = old == NO_DOMAIN or key in chosen
        names = with_domain(current[key], prefix + old, prefix + new, keep_old=keep_old)
        if names != current[key]:
            changes[key] = names
    if changes:
        _store(api, {"settings": changes, "note": "smartgw init --domain"})


def apply_changes(
    api: ApiClient,
    directory: MachineDirectory,
    values: Mapping[str, Any],
    *,
    defaults: Mapping[str, Any] | None,
) -> None:
    """Store the values that have changed since the previous run.

    Args:
        defaults: The settings of a new installation, to which removed options return. If None,
            removed options keep their values.

    Raises:
        CommandError, OSError
    """
    previous = read_saved_options(directory.set_options)
    changes = {key: value for key, value in values.items() if previous.get(key) != value}
    if defaults is not None:
        changes |= {key: defaults.get(key) for key in previous if key not in values}
    if not changes:
        return
    body = {"settings": changes, "note": "smartgw init --set"}
    try:
        _store(api, body)
    except CommandError as error:
        raise CommandError(f"--set: {error}") from None
    remember(directory, values)


def _store(api: ApiClient, body: Mapping[str, Any]) -> None:
    """Send the change, with retries because other machines often restart at the same time."""
    for _ in range(_ATTEMPTS):
        response = api.request("PATCH", "/api/v3/settings", body)
        if response.status != 503 and response.detail("reason") != "conflict":
            break
        time.sleep(_RETRY_SECONDS)
    api.result(response)
