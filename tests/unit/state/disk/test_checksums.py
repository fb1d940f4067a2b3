"""Checksums and versions."""

from hashlib import sha256

from hypothesis import given
from hypothesis import strategies as st

from smartgw.features.apps.records import App, app_key
from smartgw.state.config_state import ConfigState, Draft, KeyValueEntry
from smartgw.state.disk.bundle import Checksums
from smartgw.state.kinds import encode


def reference_version(values: dict[str, bytes]) -> str:
    """Compute the version independently of the product."""
    lines: dict[str, str] = {}
    for key in sorted(values):
        name = key.split(".")[0]
        lines[name] = lines.get(name, "") + f"{key} {sha256(values[key]).hexdigest()}\n"
    sums = (f"{name} {sha256(lines[name].encode()).hexdigest()}\n" for name in sorted(lines))
    return sha256("".join(sums).encode()).hexdigest()[:24]


STEP = st.tuples(
    st.sampled_from(["a", "a-b", "ab"]),
    st.builds(range, st.integers(0, 300), st.integers(0, 900), st.integers(1, 3)),
    st.sampled_from([b"1", b"2", None]),
)


@given(st.lists(STEP, max_size=8))
def test_version_is_independent_of_history(
    steps: list[tuple[str, range, bytes | None]],
) -> None:
    """Version is independent of history."""
    values: dict[str, bytes] = {}
    checksums = Checksums()
    for name, numbers, value in steps:
        change = {f"{name}.{number}": value for number in numbers}
        after = checksums.with_changes(change)
        assert after.differing_keys(checksums) == sorted(
            k for k in change if values.get(k) != value
        )
        values = {key: content for key, content in (values | change).items() if content is not None}
        assert after.version == reference_version(values)
        assert [*after] == sorted(values)
        assert sum(after.counts.values()) == len(values)
        checksums = after


def test_version_depends_only_on_the_records() -> None:
    """Revisions are ignored, and an older state keeps its version."""
    key, value = app_key("shop"), encode(App("shop"))
    states = [ConfigState()]
    for revision, written in enumerate((value, None, value), 1):
        draft = Draft(states[-1])
        draft.apply_entry(KeyValueEntry(key, written, revision, 1.0))
        states.append(draft.build(revision, "bucket")[0])
    versions = [reference_version({}), reference_version({key: value})] * 2
    assert [content.version for content in states + states[::-1]] == versions + versions[::-1]
