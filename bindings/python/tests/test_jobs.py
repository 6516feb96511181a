import asyncio
import sqlite3
import sys
from concurrent.futures import Future
from contextlib import closing
from datetime import timedelta

import pytest

import dlocks
from support import break_lock, eventually


@pytest.mark.each_store
def test_job_is_repeated_until_it_succeeds(locks):
    job = locks.job("k", once_per=timedelta(days=3650))

    @job
    def divide(by):
        return 6 // by

    with pytest.raises(ZeroDivisionError):
        divide(0)
    assert [divide(by=2), divide(3), divide.__name__] == [3, None, "divide"]
    history = job.history()
    assert [(run.state, run.detail) for run in history.runs] == [("succeeded", None), ("failed", "ZeroDivisionError")]
    assert job.run(print) == dlocks.AlreadyDone(history.last_success)
    assert job.forget()
    assert divide(3) == 2


def test_running_job_is_skipped_and_a_finished_one_can_be_forced(memory):
    job = memory.job("k", once_for="1")
    assert job.run(lambda _: job.run(print)).value.lock_info.is_held
    assert memory.job("k", once_for="1", force=True).run(lambda held: held is dlocks.current_job()).value
    with pytest.raises(RuntimeError, match="no job"):
        dlocks.current_job()


def test_attempts_are_limited(memory):
    fail = memory.job("k", once_for="1", attempts=2)(lambda: 1 / 0)
    for error in (ZeroDivisionError, ZeroDivisionError, dlocks.OutOfAttempts):
        with pytest.raises(error):
            fail()


def test_body_learns_its_scheduled_time_in_the_zone_of_the_job(memory):
    job = memory.job("k", once_per="30 0 1 1 *", time_zone="Asia/Tokyo")
    time = job.run(lambda held: held.scheduled_at).value
    assert time.strftime("%m-%d %H:%M %z") == "01-01 00:30 +0900"
    assert time == job.history().last_success.period
    assert memory.job("plain").run(lambda held: held.scheduled_at).value is None


def test_each_outcome_is_logged(memory, caplog):
    caplog.set_level("INFO", "dlocks")
    job = memory.job("logged", once_for="1")
    with pytest.raises(ZeroDivisionError):
        job.run(lambda _: 1 / 0)
    job.run(repr)
    job.run(repr)
    eventually(lambda: "already done key=logged" in caplog.text)
    events = [(one.levelname, one.getMessage().split(" key=logged")) for one in caplog.records]
    assert [(level, parts[0]) for level, parts in events if len(parts) == 2] == [
        ("INFO", "the job has begun"),
        ("WARNING", "the job has failed"),
        ("INFO", "the job has begun"),
        ("INFO", "the job has succeeded"),
        ("INFO", "the job is already done"),
    ]


def test_job_that_lost_its_lock_is_not_done(memory):
    with pytest.raises(dlocks.LeaseLost):
        memory.job("k").run(lambda held: (break_lock(memory, "k"), held.lost()))
    assert memory.job("k").history().last_success is None


def test_job_that_exits_with_an_error_is_not_done(memory):
    with pytest.raises(SystemExit):
        memory.job("k").run(lambda _: sys.exit(1))
    assert [run.state for run in memory.job("k").history().runs] == ["cancelled"]


def ended_future(end, *arguments):
    future = Future()
    end(future, *arguments)
    return future


class Record:
    """Like a saved record of Tortoise ORM."""

    def __await__(self):
        yield


async def async_generator():
    yield


UNFINISHED = {
    "coroutine": lambda: asyncio.sleep(0),
    "gather": lambda: asyncio.gather(asyncio.sleep(0), return_exceptions=True),
    "task": lambda: asyncio.create_task(asyncio.sleep(0)),
    "wrapped_future": lambda: asyncio.wrap_future(Future()),
    "future": Future,
    "failed_future": lambda: ended_future(Future.set_exception, KeyError()),
    "cancelled_future": lambda: ended_future(Future.cancel),
    "generator": lambda: (yield),
    "async_generator": async_generator,
}


@pytest.mark.parametrize("is_async", [False, True], ids=["def", "async_def"])
@pytest.mark.parametrize("kind", UNFINISHED)
def test_body_that_would_run_after_the_release_is_refused(memory, kind, is_async):
    job = memory.job("k")

    async def async_body():
        return UNFINISHED[kind]()

    async def call():
        return await job(async_body)() if is_async else job(UNFINISHED[kind])()

    with pytest.raises(TypeError, match="body returned"):
        asyncio.run(call())
    assert [run.state for run in job.history().runs] == ["failed"]


FINISHED = {
    "record": Record,
    "future": lambda: ended_future(Future.set_result, 7),
    "map": lambda: map(str, [7]),
}


@pytest.mark.parametrize("kind", FINISHED)
def test_finished_job_is_not_repeated_because_of_its_result(memory, kind):
    invoices = []

    @memory.job("bill", once_for="order-1")
    async def bill():
        invoices.append(FINISHED[kind]())
        return invoices[-1]

    assert [asyncio.run(bill()) for _ in range(3)] == [*invoices, None, None]


def test_decorator_warns_if_it_skips_a_job_that_has_not_succeeded(memory, caplog):
    report = memory.job("k", once_per=timedelta(days=3650))(lambda: "sent")
    with memory.lock("k"):
        assert report() is None
    assert [report(), report()] == ["sent", None]
    assert [record.levelname for record in caplog.records if "wait=True" in record.getMessage()] == ["WARNING"]


def test_refused_future_is_cancelled(memory):
    future = Future()
    with pytest.raises(TypeError):
        memory.job("k").run(lambda _: future)
    assert future.cancelled()


def test_job_can_return_a_database_cursor(memory):
    with closing(sqlite3.connect(":memory:")) as database:
        assert list(memory.job("k").run(lambda _: database.execute("select 7")).value) == [(7,)]


def test_break_that_shows_only_at_the_release_is_logged(locks, caplog):
    assert isinstance(locks.job("k", ttl=3600).run(lambda _: break_lock(locks, "k")), dlocks.Ran)
    eventually(lambda: "the lock was broken during the job" in caplog.text)


def test_forget_with_an_id_keeps_the_other_ids(memory: dlocks.Locks) -> None:
    first, second = (memory.job("k", once_for=name) for name in "12")
    for job in (first, second):
        job.run(repr)
    with pytest.raises(dlocks.InvalidConfig, match="force"):
        first.forget()
    assert isinstance(second.run(repr), dlocks.AlreadyDone)
    assert memory.job("k").forget()
