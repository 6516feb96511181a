"""Shards. The tests of dlock-core cover the plan, and `tests/patterns/shards.rs` has fleets on real servers."""

import asyncio
import signal
import threading
from collections import Counter
from collections.abc import Callable
from subprocess import Popen
from typing import Any

import pytest

import dlocks
from support import PATIENCE, break_lock, eventually, finish


def idle(_shard: int, held: dlocks.Held) -> None:
    held.resigning()


def test_move_lets_the_batch_finish(memory: dlocks.Locks) -> None:
    may_finish = threading.Event()
    asked: set[int] = set()
    was_valid: list[bool] = []

    def consume(shard: int, held: dlocks.Held) -> None:
        held.resigning()
        asked.add(shard)
        may_finish.wait(PATIENCE)
        was_valid.append(held.is_valid)

    shards = memory.shards("orders", 4, move_within=PATIENCE)
    with shards.spawn("a", consume) as first:
        eventually(lambda: first.owned == [0, 1, 2, 3])
        with shards.spawn("b", idle) as second:
            eventually(lambda: len(asked) == 2)
            assert second.changed(0) == []
            may_finish.set()
            eventually(lambda: second.changed(PATIENCE) == sorted(asked))
            for shard in range(4):
                held = (second if shard in asked else first).held(shard)
                assert held
                assert held.token == memory.inspect(f"orders/dlock-shard-{shard}").holders[0].token
            assert (second.held(first.owned[0]), second.held(-1), second.held(2**70)) == (None, None, None)
    assert all(was_valid)
    assert memory.list() == []
    with pytest.raises(dlocks.Closed):
        first.changed()


def test_async_work_runs_side_by_side_and_is_cancelled_when_its_lock_is_lost(memory: dlocks.Locks) -> None:
    async def main() -> None:
        events: asyncio.Queue[str] = asyncio.Queue()

        async def consume(shard: int, held: dlocks.Held) -> None:
            events.put_nowait(f"begin {shard}")
            try:
                await asyncio.Event().wait() if shard else await held.resigning_async()
            finally:
                events.put_nowait(f"end {shard}")

        shards = memory.shards("orders", 2).spawn("a", consume)
        assert {await events.get(), await events.get()} == {"begin 0", "begin 1"}
        assert await shards.changed_async() == [0, 1]
        break_lock(memory, "orders/dlock-shard-1")
        assert [await events.get(), await events.get()] == ["end 1", "begin 1"]
        with pytest.raises(dlocks.Deadlock):
            shards.resign()
        await shards.resign_async(within=0.1)
        assert {await events.get(), await events.get()} == {"end 0", "end 1"}

    asyncio.run(asyncio.wait_for(main(), PATIENCE))
    assert memory.list() == []


def test_work_that_returns_is_called_again_and_work_that_raises_moves(
    memory: dlocks.Locks, caplog: pytest.LogCaptureFixture
) -> None:
    calls: Counter[int] = Counter()

    def fail(_shard: int, _held: dlocks.Held) -> None:
        raise ConnectionError("the database is down")

    shards = memory.shards("orders", 2)
    with shards.spawn("bad", fail):
        eventually(lambda: "the database is down" in caplog.text)
        with shards.spawn("good", lambda shard, _: calls.update([shard])):
            eventually(lambda: min(calls[0], calls[1]) >= 2)
    assert "the work under 'orders/dlock-shard-" in caplog.text


def test_shard_has_one_thread_even_after_the_loss_of_its_lock(memory: dlocks.Locks) -> None:
    may_return = threading.Event()
    events: list[str] = []

    def consume(_shard: int, held: dlocks.Held) -> None:
        events.append("begin")
        may_return.wait(PATIENCE)
        held.resigning()
        events.append("end")

    with memory.shards("orders", 1, ttl=3).spawn("a", consume) as shards:
        first = eventually(lambda: events and shards.held(0))
        break_lock(memory, "orders/dlock-shard-0")
        eventually(lambda: (held := shards.held(0)) and held.token > first.token)
        may_return.set()
        eventually(lambda: len(events) >= 3)
        assert events[:3] == ["begin", "end", "begin"]


def test_work_can_resign_and_close_resigns(memory: dlocks.Locks) -> None:
    spawned: list[dlocks.SpawnedShards] = []
    has_resigned = threading.Event()

    def resign(_shard: int, _held: dlocks.Held) -> None:
        eventually(lambda: spawned)[0].resign()
        has_resigned.set()

    spawned.append(memory.shards("orders", 2).spawn("a", resign))
    assert has_resigned.wait(PATIENCE)
    eventually(lambda: memory.list() == [])

    shards = memory.shards("orders", 2).spawn("a", idle)
    eventually(lambda: shards.owned == [0, 1])
    assert repr(shards) == "<dlocks.SpawnedShards 'orders' owned=[0, 1]>"
    memory.close()
    assert shards.owned == []


@pytest.mark.parametrize(
    "program",
    [
        """
        def consume(shard, held):
            os.write(1, b"begun\\n")
            held.resigning()
            time.sleep(0.1)
            os.write(1, f"{held.is_valid}\\n".encode())
        signal.signal(signal.SIGTERM, lambda *_: sys.exit())
        locks.shards("orders", 2).spawn("a", consume)
        threading.Event().wait()
        """,
        """
        async def consume(shard, held):
            print("begun")
            await held.resigning_async()
            await asyncio.sleep(0.1)
            print(held.is_valid)
        async def main():
            stop = asyncio.Event()
            asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
            async with locks.shards("orders", 2).spawn("a", lambda shard, held: consume(shard, held)):
                await stop.wait()
        asyncio.run(main())
        """,
    ],
    ids=["threads", "returned coroutine"],
)
def test_exit_lets_the_batches_finish(locks: dlocks.Locks, python: Callable[[str], Popen[str]], program: str) -> None:
    process = python(program)
    assert process.stdout
    assert [process.stdout.readline(), process.stdout.readline()] == ["begun\n"] * 2
    process.send_signal(signal.SIGTERM)
    assert finish(process) == "True\nTrue"
    assert locks.list() == []


def test_end_of_the_loop_frees_the_shards(memory: dlocks.Locks) -> None:
    async def consume(_shard: int, _held: dlocks.Held) -> None:
        await asyncio.Event().wait()

    async def main() -> None:
        shards = memory.shards("orders", 3).spawn("a", consume)
        while len(await shards.changed_async()) < 3:
            pass

    asyncio.run(main())
    assert memory.list() == []


@pytest.mark.parametrize(
    ("arguments", "error", "message"),
    [
        ({"count": 0}, ValueError, "count must be from 1 to 4096"),
        ({"count": 4097}, ValueError, "count must be from 1 to 4096"),
        ({"count": "8"}, TypeError, "count must be an int"),
        ({"key": ""}, ValueError, "key"),
        ({"key": "k" * 250}, ValueError, "the key is too long"),
        ({"move_within": -1}, ValueError, "move_within must not be negative"),
        ({"name": "n" * 129}, ValueError, "name has 129 bytes"),
        ({"name": None}, TypeError, "name must be a str"),
        ({"work": lambda _: None}, TypeError, "work must take two arguments, the shard and the held lock"),
    ],
)
def test_wrong_argument_is_refused_immediately(
    memory: dlocks.Locks, arguments: dict[str, Any], error: type[Exception], message: str
) -> None:
    settings = {"key": "orders", "count": 8, "name": "a", "work": idle} | arguments
    name = settings.pop("name")
    work = settings.pop("work")
    with pytest.raises(error, match=message):
        memory.shards(**settings).spawn(name, work)
