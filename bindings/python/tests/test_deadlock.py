"""A thread or task that would wait for its own open block."""

import asyncio
import contextvars
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import pytest

import dlocks
from support import break_lock, eventually, finish, is_unused

BLOCKS = {
    "lock": lambda locks: locks.lock("k"),
    "reader": lambda locks: locks.lock("k", shared=True),
    "all": lambda locks: locks.all(["a", "k"]),
    "any": lambda locks: locks.any(["k"]),
    "guard": lambda locks: locks.lock("k").acquire(),
    "term": lambda locks: locks.election("k").campaign("here"),
}
WAITS = {
    "with": lambda locks: ExitStack().enter_context(locks.lock("k")),
    "acquire": lambda locks: locks.lock("k").acquire(),
    "all": lambda locks: locks.all(["b", "k"]).acquire(),
    "any": lambda locks: locks.any(["k"]).acquire(),
    "job": lambda locks: locks.job("k", wait=True).run(print),
    "campaign": lambda locks: locks.election("k").campaign("here"),
    "decorator": lambda locks: locks.lock("{key}")(lambda key: None)("k"),
}


@pytest.mark.parametrize("block", BLOCKS)
@pytest.mark.parametrize("wait", WAITS)
def test_wait_for_an_own_block_is_refused(memory, block, wait):
    with BLOCKS[block](memory) as held:
        with pytest.raises(dlocks.Deadlock, match="'k'"):
            WAITS[wait](memory)
        assert held.is_valid
    eventually(lambda: memory.list() == [])
    memory.lock("k").acquire().release()


@pytest.mark.each_store
def test_other_client_of_the_store_is_refused_unless_the_lock_was_broken(url, locks):
    with dlocks.connect(url) as other, locks.lock("k"), pytest.raises(dlocks.Deadlock):
        other.lock("k").acquire()
    assert is_unused(locks, "k")

    def work():
        with dlocks.connect(url) as other, locks.lock("k", ttl=40):
            break_lock(other, "k")
            other.lock("k").acquire().release()

    with pytest.raises(dlocks.LeaseLost):
        work()


def test_modes_that_fit_and_waits_with_a_limit_are_not_refused(memory):
    permit = memory.lock("p", permits=2)
    reader = memory.lock("r", shared=True)
    with permit, permit, reader, reader, memory.lock("k"), memory.any(["k", "free"]):
        for lock in (permit, memory.lock("k", shared=True)):
            with pytest.raises(dlocks.Deadlock):
                lock.acquire()
        with pytest.raises(dlocks.TimedOut):
            memory.lock("k", wait_at_most=0.01).acquire()
        assert memory.lock("k").try_acquire() is None


def test_smallest_number_of_permits_counts(memory):
    with memory.lock("p", permits=2), memory.lock("p", permits=5):
        assert memory.lock("p", permits=5).try_acquire() is None
        with pytest.raises(dlocks.Deadlock):
            memory.lock("p", permits=5).acquire()


def test_job_that_calls_itself_is_refused_unless_it_is_done(memory):
    job = memory.job("k", once_for="1", wait=True)
    with pytest.raises(dlocks.Deadlock):
        job.run(lambda _: job.run(print))
    job.run(repr)
    with memory.lock("k"):
        assert isinstance(job.run(print), dlocks.AlreadyDone)


def test_job_is_refused_inside_its_run_for_another_id(memory):
    first, second = (memory.job("k", once_for=name) for name in "12")
    with pytest.raises(dlocks.Deadlock):
        first.run(lambda _: second.run(print))
    assert isinstance(first.run(lambda _: first.run(print)).value, dlocks.RunningElsewhere)


def test_signal_handler_is_refused(memory):
    previous = signal.signal(signal.SIGUSR1, lambda *_: memory.lock("k").acquire())
    try:
        with pytest.raises(dlocks.Deadlock), memory.lock("k"):
            signal.raise_signal(signal.SIGUSR1)
    finally:
        signal.signal(signal.SIGUSR1, previous)


def test_thread_waits_for_its_guard_and_for_others_while_it_reads(url, locks):
    reader = locks.lock("r", shared=True)
    with dlocks.connect(url) as other, ThreadPoolExecutor() as pool, reader:
        guard = other.lock("k").acquire()
        pool.submit(lambda: eventually(lambda: locks.inspect("k").waiters) and guard.release())
        with locks.all([reader, "k"]):
            assert not guard.is_valid


def test_call_on_a_pool_waits_for_the_block_of_an_earlier_call(url, locks):
    """FastAPI runs a dependency with `yield` like this."""

    @contextmanager
    def dependency(client):
        with client.lock("k"):
            yield

    with dlocks.connect(url) as other, ThreadPoolExecutor(1) as pool:
        first, second = dependency(locks), dependency(other)
        pool.submit(contextvars.copy_context().run, first.__enter__).result()
        waiting = pool.submit(contextvars.copy_context().run, second.__enter__)
        eventually(lambda: waiting.done() or locks.inspect("k").waiters)
        first.__exit__(None, None, None)
        waiting.result()
        second.__exit__(None, None, None)


def test_block_in_a_copy_of_the_context_is_the_callers_own(memory):
    def work():
        lock = memory.lock("k")
        lock.acquire().release()
        with ExitStack() as stack:
            contextvars.copy_context().run(stack.enter_context, lock)
            with pytest.raises(dlocks.Deadlock):
                lock.acquire()

    contextvars.Context().run(work)


def test_task_is_refused_but_its_child_waits(memory):
    lock = memory.lock("k")

    async def block_the_loop():
        lock.acquire()

    async def work():
        async with lock:
            child = asyncio.create_task(lock.acquire_async())
            with pytest.raises(dlocks.Deadlock):
                await lock.acquire_async()
            with pytest.raises(dlocks.Deadlock):
                async with lock:
                    pass
            with pytest.raises(dlocks.Deadlock):
                await asyncio.create_task(block_the_loop())
        await (await child).release_async()

    asyncio.run(work())


def test_forked_child_waits_for_its_parents_block(python):
    finish(
        python("""
        import multiprocessing
        def work():
            with locks.lock("k"):
                pass
        child = multiprocessing.get_context("fork").Process(target=work)
        with locks.lock("k"):
            child.start()
            eventually(lambda: child.exitcode or locks.inspect("k").waiters)
        child.join()
    """)
    )
