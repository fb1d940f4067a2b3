"""Runs the Python and Node examples of the model quick start with the official OpenAI clients."""

import subprocess
import sys
import tempfile
from pathlib import Path

from tests.e2e.drills.model_clients import install
from tests.support.markdown import blocks
from tests.support.model_quickstart import ANSWER, PAGE, follow_model_quickstart
from tests.support.paths import REPO
from tests.support.walkthroughs import Demo


def run_examples(demo: Demo, environment: dict[str, str], key: str) -> None:
    """Run both examples as printed, with nothing but the key in the environment."""
    for language, program, name in (("python", sys.executable, "a.py"), ("js", "node", "a.mjs")):
        (text,) = blocks(REPO / "docs" / PAGE, language)
        (demo.folder / name).write_text(demo.with_real_ports(text))
        output = subprocess.check_output(
            [program, name],
            cwd=demo.folder,
            env=environment | {"OPENAI_API_KEY": key},
            text=True,
            timeout=120,
        )
        assert output.strip() == ANSWER, output
        print(f"{language}: {output.strip()}")


def main() -> None:
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        environment = install(folder / "packages", "openai")
        subprocess.run(["npm", "install", "--silent", "--prefix", name, "openai"], check=True)
        demo = Demo(folder)
        try:
            follow_model_quickstart(demo, lambda key: run_examples(demo, environment, key))
        finally:
            demo.stop()


if __name__ == "__main__":
    main()
