"""Tests running and canceling background jobs."""

import asyncio
import errno

import pytest

from smartgw_hosts import tasks as tasks_module
from smartgw_hosts.tasks import Tasks, cancel_and_wait, failing_jobs, first_of, wait_at_most

STARTS = {
    "supervise": lambda tasks, work: tasks.supervise(work, name="job"),
    "every": lambda tasks, work: tasks.every(3600, work, name="job"),
    "when": lambda tasks, work: tasks.when(set_event(), work, name="job"),
}
each_kind = pytest.mark.parametrize("start", STARTS.values(), ids=STARTS)


def set_event() -> asyncio.Event:
    event = asyncio.Event()
    event.set()
    return event


class Flaky:
    """Work that raises some errors, and then succeeds."""

    def __init__(self, *errors: BaseException) -> None:
        self.errors = list(errors)
        self.succeeded = asyncio.Event()

    async def __call__(self) -> None:
        if self.errors:
            raise self.errors.pop()
        self.succeeded.set()


@pytest.fixture
async def tasks(monkeypatch):
    monkeypatch.setattr(tasks_module, "_FIRST_RESTART_SECONDS", 0.0001)
    async with Tasks() as tasks:
        yield tasks


@each_kind
@pytest.mark.parametrize("error", [RuntimeError("injected"), asyncio.CancelledError()])
async def test_an_error_is_logged_and_the_job_runs_again(tasks, start, error, caplog):
    neighbor = tasks.supervise(asyncio.Event().wait, name="neighbor")
    start(tasks, work := Flaky(error))
    await work.succeeded.wait()
    assert [each.exc_info[1] for each in caplog.records] == [error]
    assert not neighbor.done()
    assert failing_jobs() == []


@each_kind
async def test_repeated_errors_are_reported_for_a_while(tasks, start, caplog):
    start(tasks, work := Flaky(*[KeyError("secret")] * 6))
    await work.succeeded.wait()
    [errors] = failing_jobs()
    assert (errors.job, errors.count, errors.kind) == ("job", 6, "KeyError")
    assert len(caplog.records) == 3
    errors.last_at -= 121
    assert failing_jobs() == []


async def test_the_delay_doubles_up_to_a_limit():
    tasks = Tasks()
    delays = [await tasks._attempt(Flaky(ValueError()), "job") for _ in range(8)]
    assert delays == [0.5, 1, 2, 4, 8, 16, 30, 30]
    await tasks.stop()
    assert failing_jobs() == []


async def test_running_out_of_descriptors_is_logged_once_without_a_traceback(tasks, caplog):
    await tasks.supervise(Flaky(*[OSError(errno.EMFILE, "Too many open files")] * 4), name="job")
    assert [(each.levelname, each.exc_info) for each in caplog.records] == [("ERROR", None)]
    assert failing_jobs() == []


async def test_single_runs_are_not_repeated_but_their_errors_add_up(tasks):
    work = Flaky(*[ValueError()] * 3)
    for _ in range(3):
        await tasks.once(work(), name="job")
        assert not tasks.running("job")
    assert not work.succeeded.is_set()
    assert [errors.job for errors in failing_jobs()] == ["job"]


@each_kind
@pytest.mark.parametrize("reaction", [None, ValueError(), asyncio.CancelledError()])
async def test_stop_ends_a_job_however_it_reacts(tasks, start, reaction):
    began = asyncio.Event()
    late = []

    async def work() -> None:
        began.set()
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            late.append(tasks.once(asyncio.Event().wait(), name="late"))
            if reaction:
                raise reaction from None

    task = start(tasks, work)
    await began.wait()
    await tasks.stop()
    assert task.cancelled()
    assert late[0].cancelled()


async def test_an_owner_can_be_used_again_after_it_stops(tasks):
    work = Flaky()
    tasks.once(work(), name="job")
    assert tasks.running("job")
    await tasks.stop()
    assert not work.succeeded.is_set()
    await tasks.once(work(), name="job")
    assert work.succeeded.is_set()


async def test_a_closed_owner_starts_nothing(tasks):
    await tasks.close()
    await asyncio.wait([tasks.once((work := Flaky())(), name="job")])
    assert not work.succeeded.is_set()


async def test_first_of_has_the_outcome_of_the_first_to_finish():
    assert await first_of(asyncio.Event().wait(), asyncio.sleep(0, "first")) == "first"
    with pytest.raises(ValueError, match="first"):
        await first_of(asyncio.Event().wait(), Flaky(ValueError("first"))())
    assert asyncio.all_tasks() == {asyncio.current_task()}


@pytest.mark.parametrize("iterations", range(4))
async def test_task_is_canceled_even_when_woken_simultaneously(iterations: int) -> None:
    """A host stops even if its gateway has just closed a tunnel."""
    event = asyncio.Event()

    async def run_forever() -> None:
        await wait_at_most(event, 60)
        for _ in range(10):
            await asyncio.sleep(0)

    task = asyncio.create_task(run_forever())
    await asyncio.sleep(0)
    event.set()
    for _ in range(iterations):
        await asyncio.sleep(0)
    await cancel_and_wait(task)
    assert task.cancelled()
