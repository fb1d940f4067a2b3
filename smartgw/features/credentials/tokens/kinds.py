"""How the shared state stores API tokens, and the checks that they add to every write."""

from collections.abc import Iterator
from dataclasses import replace
from operator import attrgetter
from typing import Final

from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.base.secrets import find_secret_references
from smartgw.features.apps.parsed import readable_rules
from smartgw.features.apps.queries import (
    app_tenant,
    apps_of_keys,
    effective_rules,
    get_app,
    get_rules,
    keyed_providers,
    providers_of,
    referenced_apps,
    secret_keys_of,
)
from smartgw.features.apps.records import App
from smartgw.features.apps.restricted_urls import added_urls
from smartgw.features.credentials.tokens.records import (
    ACTS_FOR,
    API_TOKENS,
    BY_ROLE,
    ApiToken,
    TokenRole,
    token_key,
)
from smartgw.features.credentials.tokens.sessions import sessions_ended_by
from smartgw.state.config_state import (
    ConfigState,
    Draft,
    Entry,
    Index,
    LinkedKind,
    StateChange,
    record_of,
)
from smartgw.state.effects import Effect
from smartgw.state.interface import ChangeRefused, Intent, for_any_intent
from smartgw.state.lookups import BY_APP, BY_TENANT

_IDS: Final[Index[None]] = Index()


class TokenRefused(ChangeRefused):
    """The author's token does not allow a change."""

    status = 403

    def __init__(self, message: str) -> None:
        super().__init__("not_allowed", message)


def check_author_token(state: ConfigState, _: StateChange, intent: Intent) -> None:
    """Reject a write whose token was revoked while its request was in progress."""
    author = intent.author
    # A call that has stored a change may finish, even if that change revoked its own token.
    if author is None or not author.tokens or author.generation:
        return
    if author.tokens[0] not in state.index(_IDS):
        raise TokenRefused("your token was revoked while this request was in progress")


def _index_id(draft: Draft, _: str, old: Entry | None, new: Entry | None) -> None:
    if isinstance(before := record_of(old), ApiToken):
        draft.index(_IDS).drop(before.id)
    if isinstance(after := record_of(new), ApiToken):
        draft.index(_IDS).put(after.id, None)


def check_app_limit(state: ConfigState, change: StateChange, intent: Intent) -> None:
    """Keep a token for given apps from reaching other apps, secrets or private networks."""
    if (allowed := intent.permissions.apps) is None:
        return
    after, _ = state.with_change(change)
    fix = "use a token that is not limited to apps"
    for key in change:
        if added := referenced_apps(after, key) - referenced_apps(state, key) - allowed:
            raise TokenRefused(f"your token cannot refer to app {min(added)}; {fix}")
    for app_id in apps_of_keys(change):
        names = secret_keys_of(after, app_id).keys() - secret_keys_of(state, app_id).keys()
        # Rules could reveal a password that a policy only compares, and a policy a provider's key.
        for read in (get_rules, effective_rules):
            old, new = ({*find_secret_references(read(item, app_id))} for item in (state, after))
            names |= new - old
        if names:
            raise TokenRefused(f"your token cannot give an app the secret {min(names)}; {fix}")
        if urls := _unrestricted_urls(state, after, app_id):
            raise TokenRefused(f"your token cannot give an app the URL {min(urls)}; {fix}")
        if _may_redirect_provider_key(state, after, app_id):
            raise TokenRefused(
                "your token cannot change the URLs, llm.paths or rules that decide where app "
                f"{app_id} sends a provider's key; {fix}"
            )


def _unrestricted_urls(before: ConfigState, after: ConfigState, app_id: str) -> set[str]:
    """Return the new URLs of an app that the gateway would dial in the platform's networks."""
    app = get_app(after, app_id)
    if app is None or app.effective_tenant != DEFAULT_TENANT:
        return set()
    urls = {provider.url for provider in providers_of(app)}
    urls -= {provider.url for provider in providers_of(get_app(before, app_id))}
    old, new = (readable_rules(get_rules(state, app_id)) for state in (before, after))
    return urls | added_urls(old, new)


def _may_redirect_provider_key(before: ConfigState, after: ConfigState, app_id: str) -> bool:
    """Return whether a change could send a catalog's secret to another server or path."""
    old = get_app(before, app_id)
    new = get_app(after, app_id)
    providers = keyed_providers(new)
    if not providers:
        return False
    return (
        not providers <= providers_of(old)
        or not _extra_operations(new) <= _extra_operations(old)
        or app_tenant(after, app_id) != app_tenant(before, app_id)
        or effective_rules(after, app_id) != effective_rules(before, app_id)
    )


def _extra_operations(app: App | None) -> set[str]:
    llm = None if app is None or app.access is None else app.access.llm
    return set() if llm is None else {operation for operation, _ in llm.paths}


def _without_lost_apps(state: ConfigState, change: StateChange) -> StateChange:
    """Take deleted and transferred apps out of tokens, so that no later app inherits them."""
    lost = {
        old.app_id
        for key, new in change.items()
        if (old := state.get(key, App)) is not None
        and not (isinstance(new, App) and new.effective_tenant == old.effective_tenant)
    }
    narrowed: dict[str, ApiToken | None] = {}
    for lost_app in lost:
        for token in state.find(ApiToken, BY_APP, lost_app):
            apps = tuple(app_id for app_id in token.apps if app_id not in lost)
            narrowed[token.key] = replace(token, apps=apps) if apps else None
    return narrowed


def _implied(state: ConfigState, change: StateChange) -> StateChange:
    return {**_without_lost_apps(state, change), **sessions_ended_by(state, change)}


def _effects(before: ConfigState, after: ConfigState, key: str) -> Iterator[Effect]:
    if (token := before.get(key, ApiToken)) is None:
        return
    for app_id in token.apps:
        if app_tenant(after, app_id) not in token.tenants:
            yield Effect(key, "revoked", f"{token.credential} loses app {app_id} permanently")


TOKENS_KIND: Final = LinkedKind(
    prefix=API_TOKENS,
    model=ApiToken,
    key=attrgetter("key"),
    describe="API token {}".format,
    # Tenants manage their own remote gateways. All other tokens are platform records.
    tenants=lambda token: token.tenants if token.role is TokenRole.GATEWAY else (),
    quota="remote_gateways",
    lookups={
        BY_TENANT: attrgetter("tenants"),
        BY_ROLE: lambda token: (token.role,),
        ACTS_FOR: lambda token: (token.tenants or ("",)) if token.role is TokenRole.SERVICE else (),
        BY_APP: attrgetter("apps"),
    },
    index=_index_id,
    is_restored=lambda key: not key.startswith(token_key(TokenRole.SESSION.full_name(""))),
    implied=for_any_intent(_implied),
    effects=_effects,
    credential=attrgetter("credential"),
)
