"""Runs the coroutine that a spawned plain function has returned, as `lambda held: work(pool, held)` does."""

import asyncio
import sys
from collections.abc import Callable, Coroutine
from concurrent import futures
from contextlib import AbstractContextManager
from typing import Any

from . import _django, _exit
from ._held import Held
from ._pools import PoolCalls

# How often a run's thread checks that the loop can still run its coroutine.
_POLL_SECONDS = 0.1


class ReturnedCoroutines:
    """Uses the loop on which `spawn` was called, because the work's connections belong to that loop."""

    def __init__(self, ask_to_stop: Callable[[], None], around: Callable[[], AbstractContextManager[None]]) -> None:
        self._around = around
        self._ask_to_stop = ask_to_stop
        self._tasks: set[asyncio.Task[None]] = set()
        # The loop, once it has begun a run.
        self.used_loop: asyncio.AbstractEventLoop | None = None
        try:
            self._loop: asyncio.AbstractEventLoop | None = asyncio.get_running_loop()
        except RuntimeError:
            self._loop = None

    def run(self, held: Held, work: Coroutine[Any, Any, object]) -> object:
        """Blocks the run's thread until the work has ended, and returns its result."""
        if self._loop is None or self._loop.is_closed():
            return asyncio.run(self._until_lost(held, work))
        result: futures.Future[object] = futures.Future()
        self._loop.call_soon_threadsafe(self._start, held, work, result)
        while not futures.wait([result], _POLL_SECONDS).done:
            is_unwanted = not held.is_valid or held._held.is_stopping() or held._held.is_resigning()
            # The loop may be blocked by the very call that waits for this run.
            if (is_unwanted or self._loop.is_closed()) and result.cancel():
                work.close()
                raise InterruptedError("the event loop has not started the work")
            if not result.done() and (self._loop.is_closed() or (is_unwanted and not self._loop.is_running())):
                self._ask_to_stop()
                raise InterruptedError("the event loop has stopped during the work")
        return result.result()

    def _start(self, held: Held, work: Coroutine[Any, Any, object], result: futures.Future[object]) -> None:
        self.used_loop = self._loop
        task = asyncio.create_task(self._finish(held, work, result))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _finish(self, held: Held, work: Coroutine[Any, Any, object], result: futures.Future[object]) -> None:
        if not result.set_running_or_notify_cancel():
            return
        try:
            result.set_result(await self._until_lost(held, work))
        except BaseException as error:
            task = asyncio.current_task()
            is_cancelled = isinstance(error, asyncio.CancelledError) and task and task.cancelling()
            if not (is_cancelled or isinstance(error, (KeyboardInterrupt, SystemExit, GeneratorExit))):
                result.set_exception(error)
            elif isinstance(error, SystemExit) and _exit.is_success(error) and not held._held.is_stopping():
                result.set_result(None)
                raise
            else:
                # The loop is ending, so the run counts as interrupted, and this process does not start it again.
                self._ask_to_stop()
                result.set_exception(InterruptedError("the event loop has ended the work"))
                raise
        await _django.close_connections_async()

    async def _until_lost(self, held: Held, work: Coroutine[Any, Any, object]) -> object:
        """Cancels the work when its lock is lost, like the body of `async with`."""
        task = asyncio.current_task()
        loss = asyncio.create_task(held.lost_async())

        def cancel(_: object) -> None:
            if task and not loss.cancelled():
                task.cancel()

        loss.add_done_callback(cancel)
        pool_calls = PoolCalls(held._held)
        try:
            with self._around():
                return await work
        except asyncio.CancelledError:
            held.check()
            raise
        finally:
            pool_calls.end(sys.exception())
            loss.remove_done_callback(cancel)
            loss.cancel()
