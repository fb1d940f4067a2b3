"""`smartgw hash-password`: prints a password hash for the `basic_auth` plugin (15.13)."""

import argparse
import getpass
import os
import sys

from smartgw.cli.errors import CommandError
from smartgw.cli.output import print_result
from smartgw.cli.parser import JSON, Command

EXAMPLES = """\
Prompts for a password, or reads it from stdin. Put the resulting hash in the app's rules:

  {"basic_auth": {"users": {"anna": "$scrypt$..."}}}

examples:
  smartgw hash-password
  pass show wiki | smartgw hash-password
"""


def run(args: argparse.Namespace) -> int:
    from smartgw.proxy.plugins.scrypt import SALT_BYTES, hash_password

    if sys.stdin.isatty():
        password = getpass.getpass("password: ")
        if getpass.getpass("confirm password: ") != password:
            raise CommandError("the passwords do not match")
    else:
        password = sys.stdin.readline().rstrip("\r\n")
    if not password:
        raise CommandError("the password is empty")
    hashed = hash_password(password.encode(), os.urandom(SALT_BYTES))
    return print_result(args, {"hash": hashed}, [hashed])


COMMAND = Command(
    epilog=EXAMPLES,
    arguments=(JSON,),
    run=run,
)
