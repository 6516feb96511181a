"""The thread or asyncio task that does the work of a spawned job, of a leader or of shards.

The Rust library decides when the work runs, and holds its lock. Each run has a new thread or task, so that it inherits
no thread-local connection and no context variable from an earlier run.
"""

import asyncio
import inspect
import logging
import os
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, TypeAlias

from . import _body, _deadlock, _django, _exit, _threads
from ._block import Block, looks_successful
from ._context import Context, open_blocks
from ._errors import Closed, Deadlock, Error, LeaseLost, LostCause
from ._held import Held
from ._hung import HungThreads
from ._info import Json
from ._log import logger
from ._native import Runs, Slot
from ._returned import ReturnedCoroutines
from ._waiting import asyncio_dispatcher, is_exiting, wait, wait_async

Work: TypeAlias = Callable[..., Any]

# How long a leader may take to finish its batch, unless the caller says otherwise.
RESIGN_WITHIN = timedelta(seconds=10)

# asyncio passes the first two on to the program, and a signal handler may have raised them.
_ENDS_THE_LOOP = (KeyboardInterrupt, SystemExit, GeneratorExit)

# What has happened to a lock, and the remedy.
_LOSSES: dict[LostCause | None, str] = {
    "expired": "could not be renewed in time; check the connection to the store, or raise `ttl`",
    "session_ended": "ended with its session; check the connection to the store, or raise `ttl`",
    "revoked": "was broken, or lost by the store; look for a `dlock break`, or for a restart or failover of the store",
    "max_hold": "reached `max_hold`; raise that limit, or call `held.extend_max_hold` as the work makes progress",
    "released": "was released by a shutdown; let the work return sooner, or give `resign` a longer `within`",
    "forked": "belongs to the parent process; end a forked child with `os._exit`",
}

# Keeps the workers whose handles were dropped.
_workers: set["Worker"] = set()
os.register_at_fork(after_in_child=_workers.clear)


@dataclass
class Run(Context[Held | None]):
    key: _deadlock.Key
    runs: Runs
    shard: int | None = None

    def call(self, work: Work, held: Held) -> Any:  # noqa: ANN401
        return work(held) if self.shard is None else work(self.shard, held)

    def _keys(self) -> list[_deadlock.Key]:
        return [self.key]

    def _fill(self, block: Block, *, is_blocking: bool) -> None:
        self.runs.fill(block.slot, self.shard)

    def _target(self, slot: Slot, result: Json) -> Held | None:
        return Held(slot.held()) if slot.is_filled() else None


def stop_keeping_stranded_runs(is_ending: Callable[[Run], bool]) -> None:
    """Call this before a blocking shutdown of these runs."""
    for block, context in open_blocks():
        if isinstance(context, Run) and is_ending(context):
            block.stop_keeping_run_if_stranded()


def check(work: Work, *, takes_shard: bool = False) -> None:
    """Refuses at once what would otherwise fail only when the work is due."""
    if not callable(work):
        raise TypeError(f"work must be a function, not {type(work).__name__}")
    if _body.is_generator(work):
        raise TypeError("work is a generator, which would not run; pass a plain or async function")
    try:
        # Some built-in functions have no signature.
        with suppress(ValueError):
            _body.signature(work, follow_wrapped=False).bind(*[None] * (2 if takes_shard else 1))
    except TypeError:
        arguments = "two arguments, the shard and" if takes_shard else "one argument,"
        raise TypeError(f"work must take {arguments} the held lock") from None
    if _body.is_async(work) and _deadlock.running_loop() is None:
        raise RuntimeError("work is an async function, but no event loop is running; call spawn from a coroutine")


def is_job_stopping(held: Held) -> bool:
    """Whether a spawned job was asked to stop. Its `SystemExit` is then an interruption."""
    return held._job is not None and held._held.is_stopping()


def _is_loss_of(held: Held, error: LeaseLost) -> bool:
    """Whether `error` is about the work's own lock, and not about another one that the work has used."""
    if error.lost_cause != held.lost_cause:
        return False
    # Each lock is released after its work. Only a shutdown releases it earlier.
    return held.lost_cause != "released" or held._held.is_stopping() or held._held.is_resigning()


class Worker:
    """Calls `work` for each of `runs`, inside the context manager that `around` returns.

    Without `hung`, it waits for each thread, also after the loss of its lock.
    """

    def __init__(
        self,
        key: _deadlock.Key,
        runs: Runs,
        work: Work,
        around: Callable[[Held], AbstractContextManager[object]] = nullcontext,
        hung: HungThreads | None = None,
    ) -> None:
        self._run = Run(key, runs)
        self._runs = runs
        self._work = work
        self._around = around
        self._process = os.getpid()
        self._hung = hung
        self._callers: set[int] = set()
        # The shards whose threads are running. A job or a leader has only `None`.
        self._working: set[int | None] = set()
        self._returned = ReturnedCoroutines(runs.ask_to_stop, self._as_caller)
        self._thread: threading.Thread | None = None
        self._task: asyncio.Task[None] | None = None
        try:
            _workers.add(self)
            self._start(f"dlocks {key.name}")
        except BaseException:
            self._end()
            raise

    def _start(self, name: str) -> None:
        if _body.is_async(self._work):
            self._on_close = asyncio_dispatcher().when_closed(self._end)
            self._task = asyncio.create_task(self._serve_async(), name=name)
            # A task that is cancelled before its first step runs none of its code.
            self._task.add_done_callback(self._end)
        else:
            self._thread = threading.Thread(target=self._serve, name=name, daemon=True)
            self._thread.start()

    def _end(self, _: object = None) -> None:
        self._runs.close()
        _workers.discard(self)

    def _serve(self) -> None:
        try:
            # gevent copies its threads into a forked child, where the runs are closed.
            with suppress(Closed):
                self._take_runs()
        finally:
            _threads.finished.add(threading.current_thread())
            self._end()

    def _take_runs(self) -> None:
        while wait(self._runs.next(), in_background=True):
            self._working.add(None)
            self._work_on_new_thread()
            self._working.clear()

    def _work_on_new_thread(self) -> None:
        started: Future[Held] = Future()
        name = threading.current_thread().name
        thread = threading.Thread(target=self._work_once, args=[self._run, started], name=name, daemon=True)
        try:
            thread.start()
        except RuntimeError:
            # The system has no thread left, or Python refuses one because the main thread has ended.
            self._work_once(self._run, started)
            return
        if not self._hung:
            thread.join()
        elif not self._hung.join_or_leave(thread, started):
            self._runs.abandon(started.result().token)

    def _work_once(self, run: Run, started: Future[Held]) -> None:
        caller = _deadlock.caller()
        self._callers.add(caller)
        held = None
        try:
            with run as held:
                if held:
                    started.set_result(held)
                    with self._around(held):
                        self._call_work(run, held)
        except BaseException:
            self._log_failure(run, held)
        finally:
            # A later thread can get the same id.
            self._callers.discard(caller)
            _django.close_connections()

    def _call_work(self, run: Run, held: Held) -> None:
        """The work's own `sys.exit(0)` is a success, unless a job quits that way after a request to stop.

        No signal handler runs on this thread, except under gevent.
        """
        try:
            value = run.call(self._work, held)
            if inspect.iscoroutine(value):
                value = self._returned.run(held, value)
            _body.finished(value)
        except SystemExit as error:
            is_own = os.getpid() == self._process and not is_exiting() and not _threads.are_greenlets()
            if not (is_own and looks_successful(error)) or is_job_stopping(held) or _exit.is_of_parser(error):
                raise

    @contextmanager
    def _as_caller(self) -> Iterator[None]:
        """Marks this thread or task as the work, whose own `stop` must not wait for the work."""
        caller = _deadlock.caller()
        self._callers.add(caller)
        try:
            yield
        finally:
            self._callers.discard(caller)

    async def _serve_async(self) -> None:
        try:
            await self._take_runs_async()
        except asyncio.CancelledError:
            # `asyncio.run` waits for this, so the lock is free before the program ends.
            self._runs.close()
            with suppress(Error):
                await wait_async(self._runs.stop(RESIGN_WITHIN))
            raise

    async def _take_runs_async(self) -> None:
        while await wait_async(self._runs.next()):
            await asyncio.create_task(self._work_once_async(self._run), name=f"dlocks {self._run.key.name}")
            # The run's task gets this task's cancellation, and may swallow it.
            if self._is_cancelled():
                raise asyncio.CancelledError
            await _django.close_connections_async()

    async def _work_once_async(self, run: Run) -> None:
        caller = _deadlock.caller()
        self._callers.add(caller)
        held = None
        own_exit = _exit.OwnExit()
        try:
            async with run as held:
                if held:
                    await self._await_work(run, held, own_exit)
            if own_exit.error:
                raise own_exit.error
        except _ENDS_THE_LOOP:
            raise
        except BaseException:
            # The work may also have awaited another task that was cancelled.
            if not self._is_cancelled():
                self._log_failure(run, held)
        finally:
            self._callers.discard(caller)

    async def _await_work(self, run: Run, held: Held, own_exit: _exit.OwnExit) -> None:
        try:
            with self._around(held):
                try:
                    _body.finished(await run.call(self._work, held))
                except SystemExit:
                    with nullcontext() if is_job_stopping(held) else own_exit:
                        raise
        except BaseException as error:
            if self._is_cancelled() or isinstance(error, _ENDS_THE_LOOP):
                # The run then counts as interrupted, and this process does not start it again.
                self._runs.ask_to_stop()
            raise

    def _is_cancelled(self) -> bool:
        return bool(self._task and self._task.cancelling())

    def _log_failure(self, run: Run, held: Held | None) -> None:
        """The Rust library logs the outcome, but has no traceback."""
        error = sys.exception()
        name = run.key.name
        if held and is_job_stopping(held) and isinstance(error, SystemExit):
            # The job has logged a warning of its own.
            return
        # The end of the block also raises this error if the work has returned, or if the loss has cancelled it.
        if held and isinstance(error, LeaseLost) and _is_loss_of(held, error):
            loss = _LOSSES.get(error.lost_cause, "is no longer valid")
            if run.shard is not None and error.lost_cause == "released":
                loss = "was given up; let the work return sooner, or raise `move_within`, or the `within` of `resign`"
            logger.warning("the work under %r has ended after the loss of its lock, which %s", name, loss)
            return
        has_quit = held and held._held.is_stopping() and isinstance(error, InterruptedError)
        level = logging.INFO if has_quit else logging.WARNING
        logger.log(level, "the work under %r has raised an exception", name, exc_info=True)

    def _is_caller(self) -> bool:
        return _deadlock.caller() in self._callers and self in _workers

    def _check_blocking_wait(self) -> None:
        """Refuses a wait for the work that would block the work's own event loop."""
        loop = self._task.get_loop() if self._task and not self._task.done() else None
        if self._thread and self._thread.is_alive():
            loop = self._returned.used_loop
        if loop and id(loop) == _deadlock.running_loop():
            raise Deadlock(
                "this call would block the event loop that does the work; await its twin that ends in _async"
            )

    def stop(self, leaders_limit: timedelta = RESIGN_WITHIN) -> None:
        if self._is_caller():
            self._runs.ask_to_stop()
        else:
            self._check_blocking_wait()
            stop_keeping_stranded_runs(lambda run: run.runs is self._runs)
            wait(self._runs.stop(leaders_limit))

    async def stop_async(self, leaders_limit: timedelta = RESIGN_WITHIN) -> None:
        if self._is_caller():
            self._runs.ask_to_stop()
        else:
            await wait_async(self._runs.stop(leaders_limit))


def finish_at_exit() -> None:
    """Lets the threads finish their present work, and waits until they have ended."""
    workers = [worker for worker in _workers.copy() if worker._process == os.getpid()]
    for worker in workers:
        worker._runs.ask_to_stop()
    for worker in workers:
        if worker._thread:
            if worker._working:
                logger.info("the interpreter exits when the work under %r has returned", worker._run.key.name)
            with suppress(Error):
                worker.stop()
            # Only a leader that has passed its limit is still at work.
            worker._thread.join(RESIGN_WITHIN.total_seconds() if worker._working else None)
