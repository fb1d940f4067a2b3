"""The JWTs that decide who may do what on an installation's NATS servers.

All servers have the same three accounts, for the state, the hosts and the system. Each server has
its own operator, which lists the signing keys of the current machines. Credentials work for as long
as their signing key is listed.
"""

import hashlib
import json
import os
from collections.abc import Mapping
from typing import Any, Final

from smartgw.features.gateways.local.keys import PrivateKeys
from smartgw.features.gateways.membership import Membership
from smartgw.features.gateways.records import Installation, Machine
from smartgw.settings.sections.state import StateConfig
from smartgw.state import jetstream
from smartgw.state.buckets import BucketKind
from smartgw_hosts.nats_client.credentials import (
    NatsCredentials,
    NKey,
    encode_public_key,
    is_user_key,
)
from smartgw_hosts.protocol.identity import encode64
from smartgw_hosts.protocol.ids import check_id

HOST_CREDENTIALS_SECONDS: Final = 86_400
MAX_HOST_CONNECTIONS: Final = 60_000
"""Above the default of `discovery.max_hosts`. Of the 65,536 connections that a NATS server accepts,
the rest stay free for its gateway and the supervisors."""

_HEADER: Final = b'{"typ":"JWT","alg":"ed25519-nkey"}'
_UNLIMITED: Final = {"subs": -1, "data": -1, "payload": -1}
_ACCOUNT_LIMITS: Final = {**_UNLIMITED, "conn": -1, "imports": -1, "exports": -1, "wildcards": True}
_JETSTREAM_LIMITS: Final = {"mem_storage": -1, "disk_storage": -1, "streams": -1, "consumer": -1}
# Hosts reach the gateways through a service import, because it replaces a message's reply subject.
# A reply subject with a carriage return would otherwise close the route to every other server.
_HOST_SERVICE: Final = {"type": "service", "subject": "smartgw.*.host.*.*"}
_RESPONSE_NANOSECONDS: Final = 1_000_000
"""How long the server remembers a reply subject. Gateways never respond to hosts."""
_BUCKET_OPERATIONS: Final = (
    "STREAM.INFO.{}",
    "STREAM.CREATE.{}",
    "STREAM.UPDATE.{}",
    "STREAM.MSG.GET.{}",
    "DIRECT.GET.{}.>",
    "CONSUMER.CREATE.{}.>",
    "CONSUMER.INFO.{}.*",
    "CONSUMER.MSG.NEXT.{}.*",
    "CONSUMER.DELETE.{}.*",
)


def operator_jwt(operator: NKey, installation: Installation) -> str:
    claims = {"type": "operator", "system_account": installation.nats_system_account}
    return _sign(operator, operator.public_key, installation.id, claims)


def account_jwts(
    operator: NKey, membership: Membership, *, gateways: bool, hosts: bool
) -> dict[str, str]:
    """Return the accounts' JWTs by public key. The flags say who but supervisors may connect."""
    signers = []
    host_signers = []
    system_signers = []
    for machine in membership.trusted:
        for keys in machine.trusted_keys:
            signers.append(keys.nats_admin)
            if hosts:
                host_signers.append(_host_scope(keys.nats_hosts, machine.cluster))
            if gateways:
                signers.append(keys.nats_gateway)
            system_signers.append(keys.nats_system)
    account = membership.installation.nats_account
    system = membership.installation.nats_system_account
    claims = {
        "type": "account",
        "limits": {**_ACCOUNT_LIMITS, **_JETSTREAM_LIMITS},
        "signing_keys": signers,
        "exports": [{**_HOST_SERVICE, "response_threshold": _RESPONSE_NANOSECONDS}],
    }
    host_account = _host_account(membership.installation)
    host_claims = {
        "type": "account",
        "limits": {**_ACCOUNT_LIMITS, "conn": MAX_HOST_CONNECTIONS},
        "signing_keys": host_signers,
        "revocations": _revocations(membership.installation),
        "imports": [{**_HOST_SERVICE, "account": account}],
    }
    system_claims = {"type": "account", "limits": _ACCOUNT_LIMITS, "signing_keys": system_signers}
    return {
        account: _sign(operator, account, "smartgw", claims),
        host_account: _sign(operator, host_account, "hosts", host_claims),
        system: _sign(operator, system, "SYS", system_claims),
    }


def gateway_credentials(
    keys: PrivateKeys, installation: Installation, machine: Machine
) -> NatsCredentials:
    """Return credentials with which the machine's gateway can use, but not delete, its buckets."""
    inbox = f"_INBOX.smartgw.{machine.cluster}.{machine.id}"
    publish = [f"smartgw.{machine.cluster}.gateway.{machine.id}.report", f"{inbox}.monitor.*"]
    for kind in BucketKind:
        bucket = kind.bucket(StateConfig().bucket)
        stream = jetstream.stream(bucket)
        publish.append(jetstream.subject(bucket, ">"))
        publish += [f"$JS.API.{operation.format(stream)}" for operation in _BUCKET_OPERATIONS]
    subscribe = [f"smartgw.{machine.cluster}.host.*.*", "smartgw.*.gateway.*.report", f"{inbox}.>"]
    claims = {
        **_user_of(installation.nats_account),
        **_UNLIMITED,
        "pub": {"allow": publish},
        "sub": {"allow": subscribe},
    }
    user = keys.nats_gateway_user
    return NatsCredentials(_sign(keys.nats_gateway, user.public_key, machine.id, claims), user)


def admin_credentials(
    keys: PrivateKeys, installation: Installation, *, system: bool = False
) -> NatsCredentials:
    """Return a supervisor's unrestricted credentials for the state's or the system account."""
    signer = keys.nats_system if system else keys.nats_admin
    account = installation.nats_system_account if system else installation.nats_account
    user = NKey("U", os.urandom(32))
    claims = {**_user_of(account), **_UNLIMITED}
    return NatsCredentials(_sign(signer, user.public_key, "supervisor", claims), user)


def issue_host_credentials(
    keys: PrivateKeys, installation: Installation, *, host_id: str, user_key: str, now: float
) -> str:
    """Return a JWT with which a host can announce itself in the signing machine's cluster.

    Args:
        user_key: The public half of an NKey that the host generated.

    Raises:
        ValueError: The host ID or the key is invalid.
    """
    # The ID becomes part of a subject, so a host named `*` could speak for every host.
    check_id("host id", host_id)
    if not is_user_key(user_key):
        raise ValueError("NATS user key: expected a public NKey that begins with U")
    return _sign(
        keys.nats_hosts,
        user_key,
        host_id,
        _user_of(_host_account(installation)),
        iat=installation.revocation_count + 1,
        exp=int(now) + HOST_CREDENTIALS_SECONDS,
    )


def _revocations(installation: Installation) -> dict[str, int]:
    """Return the highest revoked `iat` of each user.

    A host's `iat` counts revocations instead of seconds, so that clocks do not matter. The entry
    `*` covers the users that no longer fit in the list. Any enrolled host with a JWT that old is
    disconnected too, and fetches a new one.
    """
    dropped = installation.revocation_count - len(installation.revoked_users)
    listed = enumerate(installation.revoked_users, dropped + 1)
    return {"*": dropped, **{user: number for number, user in listed}}


def _host_account(installation: Installation) -> str:
    """Return the public key of the hosts' account."""
    # Nobody may know the private key, because it could sign users, so a hash takes the key's place.
    return encode_public_key("A", hashlib.sha256(installation.nats_account.encode()).digest())


def _host_scope(signing_key: str, cluster: str) -> dict[str, Any]:
    """Return a signing key whose users get these permissions, whatever their JWTs say."""
    prefix = f"smartgw.{cluster}.host." + "{{name()}}"
    template = {
        **_UNLIMITED,
        "pub": {"allow": [f"{prefix}.{kind}" for kind in ("announce", "heartbeat", "leave")]},
        "sub": {"deny": [">"]},
        "payload": 65_536,
    }
    return {"kind": "user_scope", "key": signing_key, "role": "host", "template": template}


def _user_of(account: str) -> dict[str, str]:
    return {"type": "user", "issuer_account": account}


def _sign(signer: NKey, subject: str, name: str, claims: Mapping[str, Any], **times: int) -> str:
    payload = {
        "iat": 1,  # constant, so that the same claims always give the same JWT
        "iss": signer.public_key,
        "sub": subject,
        "name": name,
        "nats": {**claims, "version": 2},
        **times,
    }
    signed = f"{encode64(_HEADER)}.{encode64(json.dumps(payload, separators=(',', ':')).encode())}"
    return f"{signed}.{encode64(signer.sign(signed.encode()))}"
