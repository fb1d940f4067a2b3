"""Follows the guide to staged rollouts."""

import re

from tests.support.guides.guide_shell import counts, fill, run_failing
from tests.support.guides.reader import MARKS, Guide, Operator, follow

pytestmark = MARKS


def start_rollout(operator: Operator, guide: Guide, version: int) -> str:
    """Roll out a version of the page's change, and return the rollout's ID."""
    operator.save("gw-1", "change.toml", guide.file("change.toml", version))
    output = operator.run(guide.next("--rollout canary"))
    return str(re.findall(r"Rollout (\S+): paused, wave 1 of 2", output)[0])


def test_a_broken_change_rolls_back_and_its_fix_is_promoted(operator: Operator) -> None:
    operator.install()
    with follow("operations/rollouts.md") as guide:
        operator.save("gw-1", "practice.toml", guide.file("practice.toml"))
        operator.run(guide.next("apply"))
        operator.repeat(guide.next("curl"), "old\n")

        rollout = start_rollout(operator, guide, version=0)
        traffic = guide.next("xargs")
        assert 10 <= counts(operator.run(traffic))["404"] <= 60
        watch = fill(guide.next("--watch"), "ROLLOUT", rollout)
        assert "rolled back" in run_failing(operator, watch)
        assert counts(operator.run(traffic)) == {"200": 300}

        rollout = start_rollout(operator, guide, version=1)
        assert 10 <= counts(operator.run(guide.next("xargs")))["new"] <= 60
        operator.repeat(fill(guide.next("show"), "ROLLOUT", rollout), "new rules  0 of")
        assert "smartgw rollback" in operator.run(fill(guide.next("promote"), "ROLLOUT", rollout))
        assert "new\n" in operator.run(guide.next("curl"))

        pipeline = operator.start(guide.next("--promote-after"))
        while pipeline.process.poll() is None:
            operator.run(traffic)
        assert "complete, wave 3 of 3" in pipeline.finish()
        assert operator.get("practice.apps.example.com") == "old"
        operator.run(guide.next("apps delete"))
