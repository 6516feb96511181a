"""The threads or asyncio tasks that do the work of shards."""

import asyncio
import threading
from concurrent.futures import Future
from contextlib import suppress
from typing import cast

from . import _django, _threads
from ._errors import Error
from ._log import logger
from ._waiting import wait, wait_async
from ._worker import Run, Worker


class ShardWorker(Worker):
    """Runs the shards side by side. A shard's next run waits for its last one, even if that has lost its lock."""

    def _run_of(self, shard: int) -> Run:
        key = self._run.key
        return Run(key._replace(name=f"{key.name}/dlock-shard-{shard}"), self._runs, shard)

    def _take_runs(self) -> None:
        threads: dict[int, threading.Thread] = {}
        while (shard := cast(int | None, wait(self._runs.next_shard(), in_background=True))) is not None:
            run = self._run_of(shard)
            thread = threading.Thread(
                target=self._work_on, args=[run, shard], name=f"dlocks {run.key.name}", daemon=True
            )
            self._working.add(shard)
            try:
                thread.start()
                threads[shard] = thread
            except RuntimeError as error:
                # On this thread, the work would keep all other shards from starting.
                logger.warning("could not start a thread for the work under %r: %s", run.key.name, error)
                self._fail(run, shard)
        for thread in threads.values():
            thread.join()

    def _work_on(self, run: Run, shard: int) -> None:
        try:
            self._work_once(run, Future())
        finally:
            _threads.finished.add(threading.current_thread())
            self._end_shard(shard)

    def _fail(self, run: Run, shard: int) -> None:
        with suppress(RuntimeError, Error), run:
            raise RuntimeError
        self._end_shard(shard)

    def _end_shard(self, shard: int) -> None:
        self._working.discard(shard)
        self._runs.end_shard(shard)

    async def _take_runs_async(self) -> None:
        tasks: dict[int, asyncio.Task[None]] = {}
        try:
            while (shard := cast(int | None, await wait_async(self._runs.next_shard()))) is not None:
                run = self._run_of(shard)
                tasks[shard] = asyncio.create_task(self._work_on_async(run, shard), name=f"dlocks {run.key.name}")
        except asyncio.CancelledError:
            for task in tasks.values():
                # A second cancellation would interrupt the task's clean-up.
                if not task.cancelling():
                    task.cancel()
            raise
        finally:
            await asyncio.gather(*tasks.values(), return_exceptions=True)

    async def _work_on_async(self, run: Run, shard: int) -> None:
        try:
            await self._work_once_async(run)
            if not self._is_cancelled():
                await _django.close_connections_async()
        finally:
            self._end_shard(shard)
