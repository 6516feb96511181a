import asyncio
import sys
from datetime import timedelta

import pytest

import dlocks
from support import break_lock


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


def test_job_that_lost_its_lock_is_not_done(memory):
    with pytest.raises(dlocks.LeaseLost):
        memory.job("k").run(lambda held: (break_lock(memory, "k"), held.lost()))
    assert memory.job("k").history().last_success is None


def test_job_that_exits_is_not_done(memory):
    with pytest.raises(SystemExit):
        memory.job("k").run(lambda _: sys.exit())
    assert [run.state for run in memory.job("k").history().runs] == ["cancelled"]


@pytest.mark.parametrize("body", [lambda: asyncio.sleep(0), lambda: (yield)])
def test_body_that_would_run_after_the_release_is_refused(memory, body):
    with pytest.raises(TypeError, match="body returned"):
        memory.job("k")(body)()
    assert memory.job("k").history().last_success is None
