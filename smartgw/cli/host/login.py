"""`smartgw host` without a token: invites the host with the credentials that other commands use.

The join token is saved, so later starts need no API access and cannot bring back a revoked host.
"""

import argparse
import os
import secrets
import sys
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from smartgw.cli.host import conflicts, invite, service, token
from smartgw.cli.host.access import UNKNOWN
from smartgw.cli.host.options import Options
from smartgw.cli.host.uninstall import remove_replaced
from smartgw.client import local_gateway
from smartgw.client.client import (
    ENDPOINT_VARIABLE,
    ApiClient,
    ApiEndpoint,
    segment,
    select_gateway,
)
from smartgw.client.contexts import contexts_file
from smartgw.client.errors import CommandError
from smartgw.client.output import report
from smartgw.features.apps.cli.access import REPEATED_POLICY, attach_policy, check_policy_option
from smartgw.features.apps.holders import TEMPORARY
from smartgw.features.hosts.tokens import JOIN_TOKENS_PATH
from smartgw_hosts import keyfile
from smartgw_hosts.files import make_directory, write_atomic
from smartgw_hosts.joining.identity import short_digest
from smartgw_hosts.joining.token import JoinToken
from smartgw_hosts.shell import shell
from smartgw_hosts.system import state_directory


def with_token(options: Options) -> Options:
    """Add a join token, unless there is no installation to join. Raises CommandError."""
    endpoint = _select_installation(options)
    if endpoint is None:
        return options
    if any("*" in app for app in options.app):
        options.usage_error("--app must name an app, without *")
    _check_policy(options)
    host = (sorted(options.app), options.cluster, options.id or str(options.to))
    path = (
        state_directory() / f"login-{short_digest(endpoint.context, endpoint.address, host)}.token"
    )
    key = path.with_suffix(".seed")
    previous = _saved_token(path)
    try:
        if path.exists() and not options.rejoin:
            join = JoinToken.parse(path.read_text(encoding="ascii"))
            target = endpoint.context or endpoint.address
            report([f"Reconnecting to {target}. If that is rejected, add --rejoin."], sys.stderr)
            # The earlier run may have published the app without a policy.
            if options.policy:
                for app in join.apps:
                    attach_policy(ApiClient(endpoint), options.policy, app)
        else:
            make_directory(path.parent)
            join, is_confirmed = _invite(ApiClient(endpoint), options, path)
            options = replace(options, is_exposure_confirmed=is_confirmed)
            if options.rejoin and options.id:
                # The ID would select its earlier key, which may have been stolen and revoked.
                key.unlink(missing_ok=True)
                keyfile.generate(key)
            write_atomic(path, join.encode())
            report(invite.access_notes(ApiClient(endpoint), join.apps), sys.stderr)
    except OSError as error:
        raise CommandError(f"cannot keep the join token in {path} ({error.strerror})") from None
    except keyfile.KeyFileError as error:
        raise CommandError(str(error)) from None
    except ValueError:
        raise CommandError(f"{path} is damaged; add --rejoin to replace it") from None
    options = token.with_prefix(options, join)
    if key.exists():
        options = replace(options, key=key)
    if options.install:
        _make_permanent(ApiClient(endpoint), join.default_apps)
    if options.rejoin and options.install:
        remove_replaced(options.id, previous)
    return replace(options, join=join)


def _check_policy(options: Options) -> None:
    """Exit with a usage error if `--policy` is invalid."""
    values = [text for name, text in options.given if name == "policy"]
    if len(values) > 1:
        options.usage_error(REPEATED_POLICY)
    try:
        for text in values:
            check_policy_option(text)
    except ValueError as error:
        options.usage_error(f"--policy: {error}")


def _select_installation(options: Options) -> ApiEndpoint | None:
    """Return the API that other commands would use, or None if they would have to guess."""
    is_selected_locally = (
        bool(os.environ.get(ENDPOINT_VARIABLE))
        or local_gateway.is_named_by_environment()
        or local_gateway.demo_machine(None) is not None
        or os.path.exists(local_gateway.machine_directory() / local_gateway.CONFIG_NAME)
    )
    home = token.home_before_sudo(options)
    if home and (options.context or not is_selected_locally) and not contexts_file().exists():
        os.environ["XDG_CONFIG_HOME"] = str(home / ".config")
    no_options = dict.fromkeys(("endpoint", "dir", "token", "token_file"))
    endpoint = select_gateway(argparse.Namespace(context=options.context, **no_options))
    return endpoint if options.context or endpoint.context or is_selected_locally else None


def _invite(api: ApiClient, options: Options, path: Path) -> tuple[JoinToken, bool]:
    """Create a join token, and revoke the one that is saved in `path`, if any.

    Returns:
        The token, and whether the user has agreed to publish a private app's address.
    """
    caller = api.get("/api/v3/whoami")
    is_tenant = caller["tenants"] is not None
    if missing := sorted({"read", "write"}.difference(caller["permissions"])):
        raise CommandError(
            f"publishing an app requires the read and write permissions, and your API token lacks "
            f"{' and '.join(missing)}; log in with another token, or get a join token for --join"
        )
    if is_tenant and (token.listens(options) or len(options.app) > 1):
        raise CommandError("a tenant's host serves one --app, without --listen or --announce")
    previous = replaced = _saved_token(path)
    if previous is None and (home := token.home_before_sudo(options)):
        # The service keeps the URL that the user has tried out.
        previous = _saved_token(home / ".local/state/smartgw" / path.name)
    # The prefix selects the host's key, which must differ between installations, and after
    # --rejoin, because the earlier key may have been revoked.
    unique = secrets.token_hex(3) if options.rejoin else short_digest(api.gateway.address)[:6]
    prefix = None if is_tenant or options.id else f"{unique}-"
    apps = list(options.app) or [
        app for app in (previous.apps if previous else ()) if _exists(api, app)
    ]
    if options.install and not path.exists():
        _refuse_mistyped_deploy(api, apps)
    # Random, so that the URL is hard to guess and says nothing about this machine.
    app = f"app-{secrets.token_hex(5)}"
    is_confirmed = False
    # The effect of --policy is known only once it is attached, so `conflicts.check` judges that.
    if not (options.force or options.check or options.policy):
        names = apps or [app]
        is_confirmed = conflicts.confirm_exposure(
            options, names, lambda: {name: _access_level(api, name) for name in names}
        )
    if replaced is not None:
        # First, so that a tenant at its quota of hosts has room for the new token.
        response = api.request("DELETE", f"{JOIN_TOKENS_PATH}/{replaced.token_id}")
        if response.status != 404:
            api.result(response)
    if apps:
        # Only the platform's invitations register their apps.
        if is_tenant and not _exists(api, apps[0]):
            _create_app(api, apps[0], options.cluster)
        join = invite.host_token(
            api, apps, cluster=options.cluster, prefix=prefix, policy=options.policy
        )
        return join, is_confirmed
    _create_app(api, app, options.cluster, is_temporary=not options.install)
    try:
        join = invite.host_token(
            api, [app], cluster=options.cluster, prefix=prefix, policy=options.policy
        )
    except CommandError:
        with suppress(CommandError):  # otherwise, each attempt would leave another app behind
            api.delete(_app_path(app))
        raise
    return join, is_confirmed


def _refuse_mistyped_deploy(api: ApiClient, apps: list[str]) -> None:
    """Raise CommandError if `--install` would create an app next to an installed host.

    A deploy names a new port, so with a typo in `--app` or `--id` it looks just like a new app.
    """
    installed = service.describe_deployable()
    missing = [app for app in apps if installed and not _exists(api, app)]
    if installed and (missing or not apps):
        name = missing[0] if missing else "NAME"
        cause = f"there is no app {name}" if missing else "this command names no installed host"
        raise CommandError(
            f"{cause}, so nothing was published. To deploy, use --app or --id with one of this "
            f"machine's hosts: {', '.join(installed)}\n"
            "To publish another app, run "
            + shell(t"`smartgw apps create {name}`, and then use --app {name}")
        )


def _create_app(
    api: ApiClient, app: str, cluster: str | None, *, is_temporary: bool = False
) -> None:
    """Register an app. Raises CommandError, also if the app exists."""
    fields: dict[str, object] = {"owner": cluster} if cluster else {}
    if is_temporary:
        fields["labels"] = {TEMPORARY: "true"}
    response = api.create(_app_path(app), fields)
    if response.status != 201:
        message = f"cannot create the app {app}: {response.error}"
        if response.detail("reason") != "unknown_cluster":
            message += "\nName another app with --app. To list your apps, run: smartgw apps"
        raise CommandError(message)


def _make_permanent(api: ApiClient, apps: list[str]) -> None:
    """Have the gateways report outages of apps that began as temporary shares."""
    for app in apps:
        response = api.request("GET", _app_path(app))
        if response.status == 200 and TEMPORARY in response.body["labels"]:
            api.result(api.request("PATCH", _app_path(app), {"labels": {TEMPORARY: None}}))


def _access_level(api: ApiClient, app: str) -> str:
    """Return an app's access level. A new app is public unless a global plugin guards it."""
    response = api.request("GET", _app_path(app))
    return response.body["access"]["level"] if response.status == 200 else UNKNOWN


def _exists(api: ApiClient, app: str) -> bool:
    response = api.request("GET", _app_path(app))
    return response.status != 404 and bool(api.result(response))


def _app_path(app: str) -> str:
    return f"/api/v3/apps/{segment(app)}"


def _saved_token(path: Path) -> JoinToken | None:
    try:
        return JoinToken.parse(path.read_text(encoding="ascii"))
    except OSError, ValueError:
        return None
