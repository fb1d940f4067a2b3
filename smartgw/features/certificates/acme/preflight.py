"""Checks in advance what an authority will check, so that no order is wasted (contract 9.2)."""

import asyncio
from collections.abc import Callable
from typing import Final

from smartgw.features.domains.names import proven_at
from smartgw.features.domains.proofs import PROVEN, FileLook, ProofFault
from smartgw.features.domains.web_file import Judge, fetch
from smartgw_certs.caa import Caa, CaaLook, CaaQuestion, CaaVerdict
from smartgw_dns.authority import Authority

ACME_FOLDER: Final = "/.well-known/acme-challenge/"
PERSIST_LABEL: Final = "_validation-persist"
_MOST_ADDRESSES: Final = 8


class OwnLook:
    """Runs the checks.

    `judge` refuses addresses that must not be dialled. `port` is that of the authorities.
    """

    def __init__(self, authority: Authority, judge: Judge, port: Callable[[], int]) -> None:
        self._authority = authority
        self._judge = judge
        self._port = port

    async def over_http(self, name: str, token: str, answer: str) -> str:
        """Return what is wrong at one of the addresses of a hostname, or "" if all have the answer.

        An address that must not be dialled is reported only if there is no other error.
        """
        addresses = await self._authority.addresses(name)
        if not addresses:
            return f"{ProofFault.HTTP_UNREACHABLE}: {name} has no address"

        async def at(ip: str) -> str:
            async def only(_: str) -> tuple[str, ...]:
                return (ip,)

            look = FileLook(name, f"{ACME_FOLDER}{token}", answer, self._port())
            found = await fetch(look, only, self._judge)
            return "" if found == PROVEN else f"{found.reason}: {ip}: {found.seen}"

        faults = [*filter(None, await asyncio.gather(*map(at, addresses[:_MOST_ADDRESSES])))]
        return min(faults, key=lambda one: one.startswith(ProofFault.ADDRESS_REFUSED), default="")

    async def caa(self, domain: str, question: CaaQuestion) -> CaaVerdict:
        """Return whether the CAA records of a domain allow an authority to sign."""
        look, verdict = CaaLook(domain, question), None
        while verdict is None:
            said = await self._authority.resolve(look.name, "CAA")
            records = [Caa(*one) for one in said.caa] if said.answers else None
            verdict = look.take(records, said.target)
        return verdict

    async def persistent(self, domain: str) -> list[str]:
        """Return the persistent proofs of a domain."""
        said = await self._authority.resolve(f"{PERSIST_LABEL}.{proven_at(domain)}", "TXT")
        return [text.decode("utf-8", "replace") for text in said.texts]
