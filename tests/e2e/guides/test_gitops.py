"""Follows the GitOps guide, and runs the commands of its workflow as a CI runner would."""

import re

import pytest
import yaml

from tests.support.guides.guide_shell import export, run_failing
from tests.support.guides.reader import MARKS, Command, Operator, follow
from tests.support.paths import REPO

pytestmark = [*MARKS, pytest.mark.needs("git")]

EXAMPLE = REPO / "infra/examples/gitops"
WORKFLOW = ".github/workflows/gateway.yml"
CREATE_REPOSITORY = """
git init --bare ../origin && git init -b main && git remote add origin ../origin &&
git config user.name Alice && git config user.email alice@example.com &&
git commit --allow-empty -m Start
"""


def workflow_steps(secrets: dict[str, str]) -> dict[str, Command]:
    """Return the workflow's named steps, each with its environment."""
    text = (EXAMPLE / WORKFLOW).read_text()
    workflow = yaml.safe_load(re.sub(r"\$\{\{ secrets\.(\w+) }}", lambda m: secrets[m[1]], text))
    endpoint = f"SMARTGW_ENDPOINT={workflow['env']['SMARTGW_ENDPOINT']}"
    return {
        step["name"]: Command(
            f"{endpoint} SMARTGW_TOKEN={step['env']['SMARTGW_TOKEN']} {step['run']}", "laptop"
        )
        for job in workflow["jobs"].values()
        for step in job["steps"]
        if "name" in step
    }


def test_a_pipeline_previews_applies_and_reverts_changes(operator: Operator) -> None:
    operator.install()
    operator.connect_app("shop", "shop-1")
    operator.type("laptop", CREATE_REPOSITORY)
    with follow("operations/gitops.md") as guide:
        for name in ("gateway/manager.toml", "gateway/apps/shop.toml"):
            assert guide.file(name) == (EXAMPLE / name).read_text()
            operator.save("laptop", name, guide.file(name))
        assert f"`{(EXAMPLE / WORKFLOW).relative_to(REPO)}`" in guide.text
        operator.save("laptop", WORKFLOW, (EXAMPLE / WORKFLOW).read_text())

        secrets = {}
        for access in ("write", "read"):
            operator.run(guide.next(f"ci-{access}"))
            secrets[f"SMARTGW_{access.upper()}_TOKEN"] = operator.token
        steps = workflow_steps(secrets)

        export(operator, guide.next("SMARTGW_ENDPOINT"))
        export(operator, guide.next("SMARTGW_TOKEN"))
        diff = operator.repeat(guide.next("diff"), "+ rules/shop")
        assert "write" in run_failing(operator, Command("smartgw apply gateway/", "laptop"))

        for action in ("switch", "add", "commit", "push"):
            operator.run(guide.next(f"git {action}"))
        assert operator.run(steps["Preview"]) == diff
        assert "Applied on 1/1" in operator.run(steps["Apply"])
        assert "location: /products" in operator.run(guide.next("curl"))
        assert operator.get("shop.apps.example.com") == "shop-1"

    operator.type("gw-1", "smartgw apps set shop --limit 5000")
    assert "5000" in run_failing(operator, steps["Detect drift"])
    history = operator.type("gw-1", "smartgw history shop")
    generation = re.findall(r"^\d+", history, re.MULTILINE)[0]
    operator.type("gw-1", f"smartgw rollback {generation} --wait")
    operator.run(steps["Detect drift"])

    operator.save("laptop", "gateway/apps/blog.toml", "[apps.blog]\n")
    operator.type("laptop", "git add gateway && git commit -m 'Add blog'")
    assert "+ apps/blog" in operator.run(steps["Apply"])
    operator.type("laptop", "git revert --no-edit HEAD")
    assert "- apps/blog" in operator.run(steps["Apply"])
