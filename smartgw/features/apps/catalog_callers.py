"""Decides who may call a catalog when a request does not say."""

from dataclasses import replace

from smartgw.features.apps.records import App


def with_catalog_callers(requested: App, current: App | None, *, is_patch: bool = False) -> App:
    """Return the app to store for a request that omits `callers`.

    A catalog requires API keys. It keeps the callers of `current`, the stored app, if that already
    rejects anonymous callers. Other apps are returned unchanged.

    Args:
        is_patch: Whether the request leaves omitted fields alone, so that an open catalog stays so.
    """
    access = requested.access
    if access is None or access.catalog is None:
        return requested
    stored = None if current is None else current.access
    if stored is None or (stored.anyone and not (is_patch and stored.catalog is not None)):
        stored = replace(access, anyone=False, keys=True, sessions=False, issuers=())
    access = replace(
        access,
        anyone=stored.anyone,
        keys=stored.keys,
        sessions=stored.sessions,
        issuers=stored.issuers,
    )
    return replace(requested, access=access)
