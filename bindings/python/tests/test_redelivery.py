"""A decorated call that finds its job running, perhaps in a worker that has died."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import dlocks
from support import PATIENCE, Start, eventually, states

DECADE = 3650 * 86400
ONCE: list[dict[str, Any]] = [{"once_for": "1"}, {"once_per": DECADE}]


async def work() -> str:
    return "done"


@pytest.mark.each_store
@pytest.mark.parametrize("once", ONCE, ids=["id", "period"])
def test_call_takes_over_from_a_dead_worker(locks: dlocks.Locks, python: Start, once: dict[str, Any]) -> None:
    python(f"locks.job('k', ttl=4, **{once})(lambda: os.kill(os.getpid(), signal.SIGKILL))()").wait(PATIENCE)
    assert locks.job("{name}", ttl=4, **once)(lambda name: "done")("k") == "done"
    assert states(locks.job("k")) == ["never_ended", "succeeded"]


def test_async_call_outwaits_a_longer_lease_than_its_own(locks: dlocks.Locks, python: Start) -> None:
    python(f"locks.job('k', ttl=6, once_per={DECADE})(lambda: os.kill(os.getpid(), signal.SIGKILL))()").wait(PATIENCE)
    assert asyncio.run(locks.job("k", ttl=2, once_per=DECADE)(work)()) == "done"


def test_long_run_blocks_a_call_with_an_id_but_not_one_with_a_period(
    memory: dlocks.Locks, caplog: pytest.LogCaptureFixture
) -> None:
    with ThreadPoolExecutor() as pool:

        def long_runs(_: dlocks.Held) -> None:
            by_id = pool.submit(memory.job("id", once_for="1", ttl=3)(lambda: "again"))
            eventually(lambda: memory.inspect("id").waiters)
            by_period = pool.submit(memory.job("period", once_per=DECADE, ttl=3)(lambda: "again"))
            assert by_period.result(PATIENCE) is None
            assert not by_id.done()
            calls.append(by_id)

        calls: list[Any] = []
        by_period = memory.job("period", once_per=DECADE, ttl=3)
        memory.job("id", once_for="1", ttl=3).run(lambda _: by_period.run(long_runs))
        assert calls[0].result(PATIENCE) is None
    assert caplog.text.count("running elsewhere") == 1


@pytest.mark.parametrize("times", [{"once_per": "1s"}, {"schedule": "1s"}], ids=["once_per", "schedule"])
def test_slow_run_blocks_a_call_for_one_period_at_most(memory: dlocks.Locks, times: dict[str, Any]) -> None:
    job = memory.job("k", ttl=3600, **times)
    with ThreadPoolExecutor() as pool:
        assert job.run(lambda _: pool.submit(job(lambda: "again")).result(PATIENCE / 4)) == dlocks.Ran(None)


@pytest.mark.parametrize("once", ONCE, ids=["id", "period"])
def test_calls_that_must_not_wait_skip_a_running_job(memory: dlocks.Locks, once: dict[str, Any]) -> None:
    job = memory.job("k", ttl=3600, **once)

    def call_again(_: dlocks.Held) -> None:
        assert job(lambda: "own block")() is None
        with ThreadPoolExecutor() as pool:
            assert pool.submit(memory.job("k", wait=False, **once)(lambda: "wait=False")).result(PATIENCE) is None
            assert pool.submit(memory.job("k")(lambda: "each call")).result(PATIENCE) is None
            assert isinstance(pool.submit(job.run, print).result(PATIENCE), dlocks.RunningElsewhere)
            with pytest.raises(dlocks.TimedOut):
                pool.submit(memory.job("k", wait_at_most=0.1, **once)(lambda: "limit")).result(PATIENCE)

    job.run(call_again)


@pytest.mark.parametrize("once", ONCE, ids=["id", "period"])
def test_forced_call_skips_a_running_job(memory: dlocks.Locks, once: dict[str, Any]) -> None:
    job = memory.job("k", ttl=3600, force=True, **once)
    with ThreadPoolExecutor() as pool:
        assert job.run(lambda _: pool.submit(job(lambda: "again")).result(PATIENCE)) == dlocks.Ran(None)
