"""`spawn(lambda held: work(pool, held))`, where `work` is async."""

import asyncio
import queue

import pytest

import dlocks
from support import PATIENCE, Start, break_lock, eventually, is_unused, states


def test_work_runs_on_the_loop_of_spawn_under_its_lock(memory: dlocks.Locks) -> None:
    async def work(pool: asyncio.Queue[object], held: dlocks.Held) -> None:
        await asyncio.sleep(0.05)
        await pool.put((asyncio.get_running_loop(), held.is_valid, dlocks.current_job().name))

    async def main() -> None:
        pool: asyncio.Queue[object] = asyncio.Queue()
        spawned = memory.job("k", once_per=3650 * 86400).spawn(lambda held: work(pool, held))
        assert await asyncio.wait_for(pool.get(), PATIENCE) == (asyncio.get_running_loop(), True, "k")
        with pytest.raises(dlocks.Deadlock):
            spawned.stop()
        await spawned.stop_async()

    asyncio.run(main())
    assert states(memory.job("k")) == ["succeeded"]


def test_work_gets_a_loop_of_its_own_and_its_exception_is_a_failure(
    memory: dlocks.Locks, caplog: pytest.LogCaptureFixture
) -> None:
    errors = [KeyError("no rows")]

    async def work() -> None:
        await asyncio.sleep(0)
        if errors:
            raise errors.pop()

    job = memory.job("k", once_per=1)
    spawned = job.spawn(lambda _: work())
    eventually(lambda: job.history().last_success)
    spawned.stop()
    assert states(job)[0] == "failed"
    assert "no rows" in caplog.text


def test_leader_is_cancelled_when_its_lock_is_lost(memory: dlocks.Locks) -> None:
    events: queue.Queue[str] = queue.Queue()

    async def lead(held: dlocks.Held) -> None:
        events.put("leads")
        try:
            await asyncio.sleep(3600)
        finally:
            events.put("ended")

    async def main() -> None:
        candidate = memory.election("k", ttl=3).spawn("here", lambda held: lead(held))
        assert await asyncio.to_thread(events.get, timeout=PATIENCE) == "leads"
        break_lock(memory, "k")
        assert await asyncio.to_thread(events.get, timeout=PATIENCE) == "ended"
        await candidate.resign_async(0.1)

    asyncio.run(main())


def test_work_may_stop_its_own_job(memory: dlocks.Locks) -> None:
    async def main() -> None:
        stopped = asyncio.Event()

        async def work() -> None:
            await spawned.stop_async()
            stopped.set()

        spawned = memory.job("k", once_per=1).spawn(lambda _: work())
        await asyncio.wait_for(stopped.wait(), PATIENCE)
        await spawned.stop_async()

    asyncio.run(main())
    assert states(memory.job("k")) == ["succeeded"]


@pytest.mark.parametrize("end", ["asyncio.run(main())", "asyncio.new_event_loop().run_until_complete(main())"])
def test_end_of_the_loop_interrupts_the_run_and_frees_the_lock(locks: dlocks.Locks, python: Start, end: str) -> None:
    process = python(f"""
        async def work(began):
            began.set()
            await asyncio.sleep(3600)
        async def main():
            began = asyncio.Event()
            locks.job("k", once_for="1", ttl=3600).spawn(lambda held: work(began))
            await began.wait()
        {end}
    """)
    assert process.wait(PATIENCE) == 0
    assert states(locks.job("k")) == ["cancelled"]
    assert is_unused(locks, "k")


def test_stop_that_blocks_the_loop_ends_a_run_that_could_not_begin(memory: dlocks.Locks) -> None:
    async def main() -> None:
        job = memory.job("k", once_for="1")
        spawned = job.spawn(lambda _: asyncio.sleep(0))
        eventually(lambda: job.history().runs)
        spawned.stop()

    asyncio.run(main())
    assert states(memory.job("k")) == ["cancelled"]
