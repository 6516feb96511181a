"""A block that is cancelled or fails keeps its lock for its calls of `asyncio.to_thread`."""

import asyncio
import gc
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import pytest

import dlocks
from support import PATIENCE, Start, eventually, finish, is_unused, states

# No lease ends during a test.
TTL = 3600


class Work:
    """A function for a thread, which ends when the test says so."""

    def __init__(self) -> None:
        self._has_begun = threading.Event()
        self.may_end = threading.Event()

    def __call__(self) -> None:
        self._has_begun.set()
        self.may_end.wait(PATIENCE)

    async def begun(self) -> None:
        await until(self._has_begun.is_set)

    async def fail(self) -> None:
        await self.begun()
        raise KeyError

    async def expect_lock_until_end(self, locks: dlocks.Locks, key: str = "k") -> None:
        try:
            # A wrong release would be in the background.
            await asyncio.sleep(0.2)
            assert locks.inspect(key).is_held
        finally:
            self.may_end.set()
        await until(lambda: not locks.inspect(key).is_held)


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(PATIENCE):
        while not condition():
            await asyncio.sleep(0.01)


async def cancel(task: asyncio.Task[Any]) -> BaseException:
    task.cancel()
    with pytest.raises(asyncio.CancelledError) as cancelled:
        await task
    return cancelled.value


async def in_group(work: Work) -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(asyncio.to_thread(work))


async def until_timeout(work: Work) -> None:
    async with asyncio.timeout(None) as timeout:
        expiry = asyncio.create_task(work.begun())
        expiry.add_done_callback(lambda _: timeout.reschedule(0))
        await asyncio.to_thread(work)


CANCELLED: dict[str, Callable[[Work], Awaitable[object]]] = {
    "to_thread": asyncio.to_thread,
    "wait_for": lambda work: asyncio.wait_for(asyncio.to_thread(work), PATIENCE),
    "gather": lambda work: asyncio.gather(asyncio.sleep(TTL), asyncio.to_thread(work)),
    "shield": lambda work: asyncio.shield(asyncio.to_thread(work)),
    "group": in_group,
}
FAILING: dict[str, Callable[[Work], Awaitable[object]]] = {
    "timeout": until_timeout,
    "half of gather": lambda work: asyncio.gather(work.fail(), asyncio.to_thread(work)),
}


@pytest.mark.parametrize("way", CANCELLED | FAILING)
def test_lock_stays_until_the_thread_has_ended(locks: dlocks.Locks, way: str) -> None:
    work = Work()
    handles = []

    async def handle() -> None:
        async with locks.lock("k", ttl=TTL) as held:
            handles.append(held)
            await (CANCELLED | FAILING)[way](work)

    async def main() -> None:
        task = asyncio.create_task(handle())
        await work.begun()
        if way in CANCELLED:
            task.cancel()
        with pytest.raises((asyncio.CancelledError, TimeoutError, KeyError)) as _kept:
            await task
        assert handles[0].lost_cause == "released"
        await work.expect_lock_until_end(locks)

    asyncio.run(main())


@pytest.mark.parametrize("form", ["all", "any", "guard", "decorator", "nested", "job", "term"])
def test_each_kind_of_block_keeps_its_lock(memory: dlocks.Locks, form: str) -> None:
    work = Work()
    lock = memory.lock("k", ttl=TTL)

    async def body(*_: object) -> None:
        await asyncio.to_thread(work)

    async def under(context: Any) -> None:
        async with context:
            await body()

    async def main() -> None:
        calls = {
            "all": lambda: under(memory.all([lock, memory.lock("other")])),
            "any": lambda: under(memory.any([lock])),
            "guard": lambda: under(lock.acquire()),
            "decorator": lock(body),
            "nested": lambda: lock(under)(memory.lock("other")),
            "job": lambda: memory.job("k", once_for="1", ttl=TTL).run_async(body),
            "term": lambda: under(memory.election("k", ttl=TTL).campaign("here")),
        }
        task = asyncio.create_task(calls[form]())
        await work.begun()
        await cancel(task)
        await work.expect_lock_until_end(memory)

    asyncio.run(main())
    if form == "job":
        assert states(memory.job("k")) == ["cancelled"]


@pytest.mark.parametrize("is_returned", [False, True])
def test_spawned_job_that_fails_keeps_its_lock(memory: dlocks.Locks, is_returned: bool) -> None:
    work = Work()
    job = memory.job("k", once_for="1", attempts=1, ttl=TTL)

    async def body(_: dlocks.Held) -> None:
        await until_timeout(work)

    async def main() -> None:
        spawned = job.spawn((lambda held: body(held)) if is_returned else body)
        await until(lambda: states(job) == ["failed"])
        await work.expect_lock_until_end(memory)
        with suppress(dlocks.OutOfAttempts):
            await spawned.stop_async()

    asyncio.run(main())


@pytest.mark.parametrize("key", ["k", "k/dlock-shard-0"])
@pytest.mark.parametrize("has_thread", [True, False])
def test_leader_that_is_cut_short_keeps_its_lock_only_for_a_thread(
    memory: dlocks.Locks, key: str, has_thread: bool
) -> None:
    work = Work()

    async def lead(*_: object) -> None:
        await (asyncio.to_thread(work) if has_thread else asyncio.sleep(TTL))

    async def main() -> None:
        group = memory.election("k", ttl=TTL) if key == "k" else memory.shards("k", 1, ttl=TTL)
        candidate = group.spawn("here", lead)
        await (work.begun() if has_thread else until(lambda: memory.inspect(key).is_held))
        await candidate.resign_async(within=0.05)
        if has_thread:
            await work.expect_lock_until_end(memory, key)
        await until(lambda: not memory.inspect(key).is_held)

    asyncio.run(main())


@pytest.mark.parametrize("has_thread", [True, False])
def test_leader_whose_loop_has_stopped_keeps_its_lock_only_for_a_thread(memory: dlocks.Locks, has_thread: bool) -> None:
    work = Work()
    has_begun = asyncio.Event()

    async def lead(_: object) -> None:
        has_begun.set()
        await (asyncio.to_thread(work) if has_thread else asyncio.sleep(TTL))

    async def start() -> dlocks.Candidate:
        candidate = memory.election("k", ttl=TTL).spawn("here", lead)
        await (work.begun() if has_thread else has_begun.wait())
        return candidate

    with asyncio.Runner() as runner:
        runner.run(start()).resign(within=0.05)
        assert memory.inspect("k").is_held == has_thread
        work.may_end.set()
    eventually(lambda: not memory.inspect("k").is_held)


def test_leader_whose_loop_pauses_still_keeps_its_lock_after_another_has_resigned(memory: dlocks.Locks) -> None:
    work = Work()
    has_begun = asyncio.Event()
    may_go_on = asyncio.Event()

    async def lead(_: object) -> None:
        has_begun.set()
        await may_go_on.wait()
        await asyncio.to_thread(work)

    async def start() -> dlocks.Candidate:
        candidate = memory.election("k", ttl=TTL).spawn("here", lead)
        await has_begun.wait()
        return candidate

    async def cut_short(candidate: dlocks.Candidate) -> None:
        may_go_on.set()
        await work.begun()
        await candidate.resign_async(within=0.05)
        await work.expect_lock_until_end(memory)

    with asyncio.Runner() as runner:
        candidate = runner.run(start())
        memory.election("other").spawn("here", lambda held: held.resigning()).resign()
        runner.run(cut_short(candidate))


def test_slow_cleanup_of_a_leader_that_is_cut_short_keeps_no_lock(memory: dlocks.Locks) -> None:
    async def main() -> None:
        has_begun = asyncio.Event()
        may_end = asyncio.Event()

        async def lead(_: object) -> None:
            try:
                has_begun.set()
                await asyncio.sleep(TTL)
            finally:
                await may_end.wait()

        candidate = memory.election("k", ttl=TTL).spawn("here", lead)
        await has_begun.wait()
        await candidate.resign_async(within=0.05)
        try:
            await until(lambda: not memory.inspect("k").is_held)
        finally:
            may_end.set()

    asyncio.run(main())


@pytest.mark.full
def test_exit_frees_the_lock_of_a_leader_whose_loop_has_stopped(locks: dlocks.Locks, python: Start) -> None:
    process = python(f"""
        loop = asyncio.new_event_loop()
        async def lead(held):
            loop.stop()
            await asyncio.sleep({TTL})
        async def main():
            global candidate
            candidate = locks.election("k", ttl={TTL}).spawn("here", lead)
        loop.create_task(main())
        loop.run_forever()
    """)
    assert process.wait(PATIENCE) == 0
    assert is_unused(locks, "k")


def test_lock_stays_after_max_hold(memory: dlocks.Locks) -> None:
    work = Work()

    async def main() -> None:
        with pytest.raises(dlocks.LeaseLost):
            async with memory.lock("k", ttl=TTL, max_hold=2):
                await asyncio.to_thread(work)
        await work.expect_lock_until_end(memory)

    asyncio.run(main())


def test_lock_stays_if_a_tracer_wraps_the_call(memory: dlocks.Locks) -> None:
    class TracingPool(ThreadPoolExecutor):
        def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
            return super().submit(lambda: function(*args, **kwargs))

    work = Work()

    async def main() -> None:
        asyncio.get_running_loop().set_default_executor(TracingPool())
        with pytest.raises(TimeoutError):
            async with memory.lock("k", ttl=TTL):
                await until_timeout(work)
        await work.expect_lock_until_end(memory)

    asyncio.run(main())


def test_lock_ends_with_its_lease_if_the_thread_goes_on(memory: dlocks.Locks, caplog: pytest.LogCaptureFixture) -> None:
    work = Work()

    async def main() -> None:
        with pytest.raises(TimeoutError):
            async with memory.lock("k", ttl=4):
                await until_timeout(work)
        try:
            await until(lambda: is_unused(memory, "k"))
        finally:
            work.may_end.set()

    asyncio.run(main())
    eventually(lambda: "the lease has ended, although cancelled or failed work" in caplog.text)


@pytest.mark.parametrize("case", ["no thread", "thread has ended", "call is queued"])
def test_cancelled_block_without_a_running_thread_releases_at_once(memory: dlocks.Locks, case: str) -> None:
    strangers_work = Work()

    async def handle(waits: asyncio.Event) -> None:
        async with memory.lock("k", ttl=TTL):
            if case == "thread has ended":
                await asyncio.to_thread(int)
            waits.set()
            await (asyncio.to_thread(int) if case == "call is queued" else asyncio.sleep(TTL))

    async def main() -> None:
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1 if case == "call is queued" else 2))
        stranger = asyncio.create_task(memory.lock("other")(asyncio.to_thread)(strangers_work))
        await strangers_work.begun()
        waits = asyncio.Event()
        task = asyncio.create_task(handle(waits))
        await waits.wait()
        _kept = await cancel(task)
        is_free = is_unused(memory, "k")
        strangers_work.may_end.set()
        await stranger
        assert is_free

    asyncio.run(main())
    assert gc.isenabled()


def test_success_and_the_failure_of_a_thread_release_at_once(memory: dlocks.Locks) -> None:
    work = Work()

    async def main() -> None:
        with pytest.raises(ValueError, match="invalid literal"):
            async with memory.lock("k", ttl=TTL):
                await asyncio.to_thread(int, "seven")
        assert is_unused(memory, "k")
        async with memory.lock("k", ttl=TTL):
            background = asyncio.create_task(asyncio.to_thread(work))
            await work.begun()
        is_free = is_unused(memory, "k")
        work.may_end.set()
        await background
        assert is_free

    asyncio.run(main())


def test_program_that_ends_waits_for_the_thread_and_frees_the_lock(locks: dlocks.Locks, python: Start) -> None:
    process = python(f"""
        def work(held):
            signal.raise_signal(signal.SIGUSR1)
            held.lost()
            time.sleep(0.3)
            print(locks.inspect("k").is_held)
        async def main():
            asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, asyncio.current_task().cancel)
            async with locks.lock("k", ttl={TTL}) as held:
                await asyncio.to_thread(work, held)
        try:
            asyncio.run(main())
        except asyncio.CancelledError:
            pass
    """)
    assert finish(process) == "True"
    assert is_unused(locks, "k")
