"""The acceptance checks of what a newcomer meets first: the suite, the demo and the compiler."""

from tests.checks import Check, drill, pytest

START = (
    Check("suite", "The whole test suite is green.", pytest()),
    Check(
        "busy-suite",
        "Beside three busy loops on two cores it is green three times, without a second try.",
        drill("busy_suite"),
    ),
    Check(
        "long",
        "What the suite leaves out because it takes long, mostly under load.",
        pytest("-m", "long", "tests"),
    ),
    Check(
        "demo",
        "`smartgw demo` serves its apps by verified hosts and leaves no process, killed or not.",
        pytest("tests/smartgw/test_demo.py", "tests/smartgw/demo"),
    ),
    Check(
        "demo-ready", "The demo is READY in under 5 s, also after an earlier one.", drill("ready")
    ),
    Check(
        "first-minute",
        "In a new clone the demo is READY within 60 s, then within 5 s: with pip and with uv, "
        "without a compiler, with its ports taken. Needs uv.",
        drill("first_minute"),
    ),
    Check(
        "compile-cost",
        "`smartgw compile` takes at most a quarter of the CPU time and memory of commit 9c40375, "
        "and has at least nine tenths of its gain. Needs wrk and nginx.",
        drill("compile_cost"),
    ),
)
