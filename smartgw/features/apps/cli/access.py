"""What several commands share to put a password on an app, and to say who can reach it."""

import argparse
import getpass
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlencode

from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.client.client import ApiClient, segment
from smartgw.client.errors import CommandError
from smartgw.client.files import read_file
from smartgw.client.output import report
from smartgw.proxy.plugins.scrypt import SALT_BYTES, hash_password, password_warning
from smartgw.routing.rules.plugin_entry import check_policy_name
from smartgw_hosts.shell import shell

if TYPE_CHECKING:
    from smartgw.client.api_types import AppResource

USER_PREFIX: Final = "user:"
POLICY_HELP: Final = "an existing policy, or user:NAME to require that person's password"
_MAX_USERNAME: Final = 200
REPEATED_POLICY: Final = (
    "an app has one policy, so pass --policy once; to add more people, run: "
    "smartgw policies set POLICY --user NAME"
)


class StorePolicy(argparse.Action):
    """Stores the value of `--policy`, and rejects a second one instead of dropping the first."""

    def __call__(
        self, parser: argparse.ArgumentParser, args: Any, value: Any, flag: str | None = None
    ) -> None:
        if getattr(args, self.dest, None) is not None:
            parser.error(REPEATED_POLICY)
        setattr(args, self.dest, value)


def check_username(text: str) -> str:
    """Return a valid username. The ValueError omits the text, which may contain a password."""
    if ":" in text or not text.isprintable() or not 0 < len(text) <= _MAX_USERNAME:
        raise ValueError(
            "expected a username without colons; the password is read from a prompt or from stdin"
        )
    if "," in text:
        raise ValueError(
            "expected one username, without commas; to add more people, run: "
            "smartgw policies set POLICY --user NAME --user NAME"
        )
    return text


def check_policy_option(text: str) -> str:
    """Return a value of `--policy`, which is a policy's name or `user:NAME`. Raises ValueError."""
    if text == "none":
        raise ValueError(
            "none is not a policy; omit --policy for a public app, or remove an app's policy "
            'with: smartgw apps set APP --policy "" --force'
        )
    if (user := user_of(text)) is None:
        return check_policy_name(text)
    return USER_PREFIX + check_username(user)


def user_of(option: str) -> str | None:
    """Return the person that a value of `--policy` names, or None if it names a policy."""
    return option.removeprefix(USER_PREFIX) if option.startswith(USER_PREFIX) else None


def read_password_hash(user: str) -> str:
    """Hash a password from the terminal, or else the first line of stdin. Raises CommandError."""
    try:
        if sys.stdin.isatty():
            password = getpass.getpass(f"New password for {user}: ")
            if password and getpass.getpass("Repeat the password: ") != password:
                raise CommandError("the passwords do not match")
        else:
            password = read_file("-", one_line=True).rstrip("\n")
    except EOFError:
        password = ""
    if not password:
        raise CommandError(f"no password for {user}; enter it at the prompt or pipe it to stdin")
    if warning := password_warning(password):
        report([f"warning: {warning}"], sys.stderr)
    return hash_password(password.encode(errors="surrogateescape"), os.urandom(SALT_BYTES))


@contextmanager
def prepared_policy(
    api: ApiClient,
    option: str,
    app_id: str,
    *,
    tenant: str | None = None,
    read_hash: Callable[[str], str] = read_password_hash,
) -> Iterator[str]:
    """Yield the name of the policy that a value of `--policy` selects for an app.

    For `user:NAME`, that is a policy with the app's name, which is created if necessary, and
    deleted again if the block fails. An existing policy is never changed, so that a repeated
    command cannot bring back a password.

    Raises:
        CommandError: There is no password, or the existing policy does not admit the user.
    """
    if (user := user_of(option)) is None:
        yield option
        return
    tenant_option = t"" if tenant in (None, DEFAULT_TENANT) else t" --tenant {tenant}"
    try:
        path = f"/api/v3/policies/{check_policy_name(app_id)}"
    except ValueError:
        raise CommandError(
            f"a policy cannot be named after {app_id}; create one, and pass its name to --policy: "
            + shell(t"smartgw policies create POLICY{tenant_option} --user {user}")
        ) from None
    path += f"?{urlencode({'tenant': tenant})}" if tenant else ""
    command = shell(t"smartgw policies set {app_id}{tenant_option} --user NAME")
    current = api.request("GET", path)
    if current.status == 404:
        plugins = [{"sign_in": {"users": {user: read_hash(user)}}}]
        api.result(api.create(path, {"plugins": plugins}))
        try:
            yield app_id
        except CommandError:
            with suppress(CommandError):  # The gateway keeps a policy that is in use after all.
                api.request("DELETE", path)
            raise
        outcome = f"Created policy {app_id}, which admits {user}."
    else:
        guards = (entry.get("sign_in", {}) for entry in api.result(current)["plugins"])
        if not any(user in guard.get("users", ()) for guard in guards):
            raise CommandError(
                f"policy {app_id} already exists, and has no user {user}; pass --policy {app_id} "
                f"to use it as it is, or first run: {command}"
            )
        yield app_id
        outcome = f"Policy {app_id} already exists, so its users and passwords are unchanged."
    report([outcome, f"To add a person or change a password, run: {command}"], sys.stderr)


def attach_policy(
    api: ApiClient,
    policy: str,
    app_id: str,
    *,
    read_hash: Callable[[str], str] = read_password_hash,
) -> None:
    """Give an existing app the policy of `--policy`. Raises CommandError if it has another one."""
    path = f"/api/v3/apps/{segment(app_id)}"
    current = api.request("GET", path)
    app: AppResource = api.result(current)
    if app["policy"] not in (None, app_id if user_of(policy) else policy):
        raise CommandError(
            f"{app_id} has policy {app['policy']}; pass --policy {app['policy']}, or first run: "
            f"{shell(t'smartgw apps set {app_id} --policy {policy}')}"
        )
    with prepared_policy(api, policy, app_id, tenant=app["tenant"], read_hash=read_hash) as name:
        if app["policy"] is None:
            condition = {"If-Match": str(current.etag)}
            api.result(api.request("PATCH", path, {"policy": name}, condition))


def access_level(app: AppResource) -> str:
    """Return the level of an app's `access` in words."""
    return app["access"].get("label", app["access"]["level"]).lower()


def access_lines(app: AppResource) -> Iterator[str]:
    """Say who can reach an app from the API, and how to restrict it if it is public."""
    yield f'App "{app["app_id"]}" is {access_level(app)}. {app["access"]["message"]}'
    if app["access"]["level"] == "public":
        yield "To require a password, run:"
        yield shell(t"  smartgw apps set {app['app_id']} --policy user:NAME")
