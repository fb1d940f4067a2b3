"""Runs mutmut on the core's decisions, and reports the share of mutants that the tests kill.

Each area has a folder in `.cache/mutation`, where mutmut mutates a copy of the source and keeps
its results. docs/internals/testing.md explains how to read them.
"""

import argparse
import os
import shutil
import subprocess
import sys
import textwrap
from collections import Counter
from pathlib import Path

import tomlkit

from tests.mutation.areas import AREAS, SLOW_TESTS, Area
from tests.support.paths import REPO

WORKSPACES = REPO / ".cache" / "mutation"
FOLDERS = ("smartgw", "hosts/smartgw_hosts", "dns/smartgw_dns", "certs/smartgw_certs", ".ci")
"""What the tests import and read, besides their own folder."""
MUTMUT = str(Path(sys.executable).with_name("mutmut"))
KILLED = ("killed", "timeout")


def prepare(folder: Path, area: Area) -> None:
    """Lay out a project with all packages at its root, which is where mutmut expects them."""
    folder.mkdir(parents=True, exist_ok=True)
    for source in (*FOLDERS, "tests"):
        link = folder / Path(source).name
        link.unlink(missing_ok=True)
        link.symlink_to(REPO / source)
    project = tomlkit.parse((REPO / "pyproject.toml").read_text()).unwrap()
    project["tool"]["mutmut"] = {
        "source_paths": [module.replace(".", "/") + ".py" for module in area.modules],
        "also_copy": [Path(source).name for source in FOLDERS],
        "pytest_add_cli_args_test_selection": [f"tests/{test}" for test in area.tests],
        "pytest_add_cli_args": [
            *("-n0", "--tb=no", "-p", "no:cacheprovider"),
            # mutmut runs the fastest tests first, and this plugin would reorder them.
            *("-p", "no:tests.support.plugins.ordering"),
            *("-p", "tests.mutation.plugin"),
            *("-m", "not extended"),
            *("-k", " and ".join(f"not {name}" for name in SLOW_TESTS)),
        ],
        # Another mutation already changes every string.
        "disable_mutation_types": ["string.lower", "string.upper"],
        # Threads that tests have started do not survive a fork, and waiting for one would count
        # as a kill. The fork server only collects the tests.
        "process_isolation": "forkserver",
        "timeout_multiplier": 5.0,
        "timeout_constant": 2.0,
        "use_git_change_detection": False,
    }
    (folder / "pyproject.toml").write_text(tomlkit.dumps(project))


def read_results(folder: Path) -> dict[str, str]:
    """Return the status of each mutant, such as `killed`, `survived` or `no tests`."""
    output = subprocess.check_output([MUTMUT, "results", "--all=true"], cwd=folder, text=True)
    return dict(line.strip().split(": ") for line in output.splitlines())


def write_survivors(folder: Path, names: list[str]) -> None:
    """Write the diff of each mutant to `survivors.diff`. `mutmut show` takes only one name."""
    script = """
        import sys
        from mutmut.mutation.diff_apply import get_diff_for_mutant
        for name in sys.argv[1:]:
            print(f"# {name}", get_diff_for_mutant(name), sep="\\n")
    """
    with (folder / "survivors.diff").open("w") as file:
        command = [sys.executable, "-c", textwrap.dedent(script), *names]
        subprocess.run(command, cwd=folder, stdout=file, check=True)


def format_table(results: dict[str, str]) -> str:
    """Return a row for each module, and one for their total."""
    mutants: Counter[str] = Counter()
    killed: Counter[str] = Counter()
    for name, status in results.items():
        module = name.rpartition(".")[0]
        mutants[module] += 1
        killed[module] += status in KILLED
    rows = [(module, mutants[module], killed[module]) for module in mutants]
    rows.append(("total", mutants.total(), killed.total()))
    lines = [f"{'module':<44} mutants  killed   share"]
    lines += [
        f"{name:<44} {count:>7} {kills:>7} {kills / count:>7.1%}" for name, count, kills in rows
    ]
    return "\n".join(lines)


def main() -> int:
    parser = argparse.ArgumentParser(prog="./run mutate", description=__doc__)
    parser.add_argument("areas", nargs="*", metavar="AREA", help=f"any of: {', '.join(AREAS)}")
    parser.add_argument("--fresh", action="store_true", help="discard the earlier results")
    options = parser.parse_args()
    if unknown := [name for name in options.areas if name not in AREAS]:
        parser.error(f"there is no area {unknown[0]}; choose from {', '.join(AREAS)}")
    os.environ["SMARTGW_NATIVE"] = "off"
    run = [MUTMUT, "run", f"--max-children={len(os.sched_getaffinity(0))}"]
    for name in options.areas or AREAS:
        folder = WORKSPACES / name
        if options.fresh:
            shutil.rmtree(folder, ignore_errors=True)
        prepare(folder, AREAS[name])
        log = folder / "mutmut.log"
        print(f"{name}: running mutmut, which logs to {log.relative_to(REPO)}", flush=True)
        with log.open("w") as file:
            if subprocess.run(run, cwd=folder, stdout=file, stderr=file).returncode:
                print(f"{name}: mutmut failed; see its log", file=sys.stderr)
                return 1
        results = read_results(folder)
        write_survivors(folder, [key for key, status in results.items() if status not in KILLED])
        print(format_table(results))
        print(f"Survivors: {folder.relative_to(REPO)}/survivors.diff\n", flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
