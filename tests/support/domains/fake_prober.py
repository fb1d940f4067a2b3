"""A domain prober that reads tokens from memory instead of DNS."""

from collections import defaultdict
from dataclasses import dataclass, field

from smartgw.features.domains.prober import CheckResult, Claim
from smartgw.features.domains.proofs import (
    PROVEN,
    DomainProof,
    ProofFailure,
    ProofFinding,
    ProofVerdict,
)

GONE = ProofFinding(ProofVerdict.GONE, ProofFailure.NOT_FOUND)


@dataclass
class FakeProber:
    """A fake `ProofProber` that holds the tokens published for each domain."""

    tokens: defaultdict[str, set[str]] = field(default_factory=lambda: defaultdict(set))

    async def check(self, claim: Claim, only: DomainProof | None = None) -> CheckResult:
        is_published = claim.token in self.tokens[claim.domain]
        return CheckResult(DomainProof.TXT, PROVEN if is_published else GONE, "example.com")
