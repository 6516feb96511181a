import asyncio
import functools
import os
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, suppress

import pytest

import dlocks
from support import PATIENCE, break_lock, eventually, finish, is_unused


def in_loop(test):
    return functools.wraps(test)(lambda **fixtures: asyncio.run(test(**fixtures)))


@in_loop
async def test_many_tasks_take_turns_without_a_descriptor_each(locks):
    lock = locks.lock("k")
    tokens = []

    async def work():
        async with lock as held:
            seen = len(tokens)
            await asyncio.sleep(0)
            tokens[seen:] = [held.token]

    async with lock:
        files = len(os.listdir("/proc/self/fd"))
        tasks = asyncio.gather(*(work() for _ in range(1000)))
        await asyncio.sleep(0)
        assert len(os.listdir("/proc/self/fd")) < files + 10
    await tasks
    assert len(set(tokens)) == 1000
    assert tokens == sorted(tokens)


@in_loop
async def test_cancelled_calls_leave_no_lock_and_mark_nothing_as_done(locks):
    ran = set()

    async def work(key):
        async with locks.lock(key, ttl=3600, at_least=3600):
            ran.add(key)

    await work("first")
    tasks = []
    for number in range(250):
        tasks.append(asyncio.create_task(work(str(number))))
        for _ in range(number % 80):
            await asyncio.sleep(0)
        tasks[-1].cancel()
        await asyncio.wait(tasks[-1:])
    assert any(task.cancelled() for task in tasks)
    eventually(lambda: {info.key for info in locks.list()} == ran)


async def lose(memory, then):
    async with memory.lock("k"):
        break_lock(memory, "k")
        try:
            await asyncio.Future()
        except asyncio.CancelledError:
            if then == "cancel":
                asyncio.current_task().cancel()
                await asyncio.Future()
            if then == "raise":
                raise


@pytest.mark.parametrize("then", ["raise", "swallow"])
@in_loop
async def test_loss_cancels_the_body_and_nothing_after_it(memory, then):
    with pytest.raises(dlocks.LeaseLost) as raised:
        await lose(memory, then)
    assert raised.value.lost_cause == "revoked"
    assert asyncio.current_task().cancelling() == 0
    await asyncio.sleep(0)


@in_loop
async def test_loss_does_not_hide_another_cancellation(memory):
    with pytest.raises(asyncio.CancelledError):
        await asyncio.create_task(lose(memory, "cancel"))


@in_loop
async def test_loss_at_a_yield_cancels_the_consumer_unless_it_is_a_context_manager(memory):
    async def generate(key):
        async with memory.lock(key, max_hold=0.2):
            yield

    async def iterate():
        async with aclosing(generate("iterated")) as items:
            async for _ in items:
                await asyncio.Future()

    with pytest.raises(asyncio.CancelledError):
        await asyncio.create_task(iterate())
    with pytest.raises(dlocks.LeaseLost):
        async with asynccontextmanager(generate)("entered"):
            await asyncio.Future()


@in_loop
async def test_cancelled_body_keeps_its_lock_until_it_has_cleaned_up(locks):
    with suppress(TimeoutError):
        async with asyncio.timeout(None) as limit, locks.lock("k"):
            limit.reschedule(0)
            try:
                await asyncio.Future()
            finally:
                assert (await locks.inspect_async("k")).is_held
    assert is_unused(locks, "k")


@in_loop
async def test_ticket_made_inside_a_block_does_not_cancel_it(locks):
    async with await locks.lock("k").try_acquire_async() as guard:
        ticket = await guard.into_ticket_async(600)
        await locks.renew_ticket_async(ticket, 600)
    assert await guard.lost_async() == "released"
    await (await locks.adopt_async(ticket)).release_async()
    assert await locks.list_async() == []


@pytest.mark.parametrize("failure", [dlocks.InvalidConfig, TimeoutError])
@in_loop
async def test_failed_ticket_cancels_the_block(locks, failure):
    async def work():
        async with await locks.lock("k", shared=failure is dlocks.InvalidConfig).acquire_async() as guard:
            with suppress(failure):
                async with asyncio.timeout(0):
                    await guard.into_ticket_async(600)
                pytest.skip("the store has answered before the timeout")
            await asyncio.sleep(PATIENCE)
            pytest.fail("the block was not cancelled")

    with pytest.raises(dlocks.LeaseLost):
        await work()


@in_loop
async def test_exit_stack_and_close(url, locks):
    async with dlocks.connect(url) as own, AsyncExitStack() as stack:
        held = await stack.enter_async_context(own.all(["a", "b"]))
        guard = await own.lock("c").acquire_async()
        assert held.is_valid
    assert not guard.is_valid
    assert locks.list() == []


@in_loop
async def test_exit_stacks_of_one_task_release_their_own_permits(memory):
    lock = memory.lock("k", permits=2)
    async with AsyncExitStack() as first, AsyncExitStack() as second:
        permits = [await stack.enter_async_context(lock) for stack in (first, second)]
        await first.aclose()
        assert [held.is_valid for held in permits] == [False, True]


@in_loop
async def test_async_job_runs_once(locks):
    job = locks.job("k", once_for="1", wait=True)

    @job
    async def work():
        await asyncio.sleep(0)
        return dlocks.current_job().token

    tokens = [token for token in await asyncio.gather(work(), work(), work()) if token]
    assert tokens == [run.token for run in (await job.history_async()).runs]
    assert len(tokens) == 1
    assert await job.forget_async()


@in_loop
async def test_candidate_follows_a_leader(memory):
    election = memory.election("k")
    term = await election.campaign_async("first")
    async with election.spawn("second") as candidate:
        assert await memory.break_lock_async("k", (await election.leader_async()).holder)
        assert await candidate.changed_async(PATIENCE) > term.token
    assert await election.leader_async() is None


# The head of a block, and a first line that defines `held`.
STRANDED = {
    "statement": ("lock as held", "pass"),
    "stack": ("contextlib.AsyncExitStack() as stack", "held = await stack.enter_async_context(lock)"),
    "guard": ("await lock.acquire_async() as held", "pass"),
    "candidate": ("locks.election('k').spawn('here') as one", "await one.changed_async(); held = one.held"),
}


@pytest.mark.parametrize("kind", STRANDED)
def test_closing_a_loop_ends_the_blocks_and_waits_of_its_tasks(python, kind):
    process = python(f"""
        import contextlib, gc, logging, weakref
        logging.getLogger("asyncio").disabled = True
        gc.disable()
        lock = locks.lock("k", ttl=3600)
        async def work():
            async with {STRANDED[kind][0]}:
                {STRANDED[kind][1]}
                try:
                    asyncio.create_task(locks.lock("busy").acquire_async())
                    while not (await locks.inspect_async("busy")).waiters:
                        pass
                    loop.call_soon(signal.raise_signal, signal.SIGINT)
                    await asyncio.sleep(3600)
                finally:
                    print("cleans up:", held.is_valid)
        signal.signal(signal.SIGINT, signal.default_int_handler)
        with locks.lock("busy"):
            loop = asyncio.new_event_loop()
            task = loop.create_task(work())
            with contextlib.suppress(KeyboardInterrupt):
                loop.run_until_complete(task)
            assert locks.inspect("k").is_held
            loop.close()
            eventually(lambda: is_unused(locks, "k") and not locks.inspect("busy").waiters)
        closed = weakref.ref(loop)
        del loop, task
        gc.collect()
        assert closed() is None
    """)
    assert finish(process) == "cleans up: True"


def test_block_of_a_finished_task_outlives_its_loop(memory):
    stack = AsyncExitStack()
    held = asyncio.run(stack.enter_async_context(memory.lock("k")))
    assert held.is_valid
    asyncio.run(stack.aclose())
    assert not held.is_valid
