"""Jobs: work that succeeds once per period or id."""

import functools
import inspect
import os
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any, Generic, NamedTuple, ParamSpec, TypeAlias, TypeVar, cast, overload

from . import _body, _deadlock, _exit, _info, _template, _worker
from ._arguments import moment, optional, text
from ._block import Block, looks_successful
from ._connection import Connection
from ._context import Context
from ._held import Held
from ._hung import HungThreads
from ._info import JobHistory, JobRun, Json, LockInfo
from ._log import logger
from ._native import Call, JobSettings, Slot
from ._waiting import is_exiting, wait, wait_async
from ._worker import Worker

T = TypeVar("T")
P = ParamSpec("P")


@dataclass(frozen=True)
class Ran(Generic[T]):
    """This call ran the job, which returned `value`."""

    value: T


@dataclass(frozen=True)
class AlreadyDone:
    """The job was skipped, because `run` has succeeded for this period or id."""

    run: JobRun


@dataclass(frozen=True)
class RunningElsewhere:
    """The job was skipped, because another caller holds its lock."""

    lock_info: LockInfo


JobOutcome: TypeAlias = Ran[T] | AlreadyDone | RunningElsewhere

_current: ContextVar[Held] = ContextVar("dlocks.current_job")


def current_job() -> Held:
    """Returns the lock of the job that this thread or task is running. Raises `RuntimeError` outside a job."""
    if held := _current.get(None):
        return held
    raise RuntimeError("no job is running here; call current_job() in a function that is decorated with locks.job()")


@contextmanager
def _as_current(held: Held, job: JobSettings) -> Iterator[None]:
    held._job = job
    previous = _current.set(held)
    process = os.getpid()
    try:
        yield
    except SystemExit as error:
        if os.getpid() == process and not is_exiting():
            _warn_about_exit(held, error)
        raise
    finally:
        _current.reset(previous)


def _warn_about_exit(held: Held, error: SystemExit) -> None:
    if _worker.is_job_stopping(held):
        logger.warning(
            "the job %r has ended with %r after a request to stop, so its run counts as interrupted and is repeated; "
            "finished work must return, without asking for that request",
            held.name,
            error,
        )
    elif looks_successful(error) and not _exit.is_of_help(error):
        logger.warning(
            "the job %r has ended with SystemExit, which is no success because a signal may have caused "
            "it, so the job may run again; return from the function instead of calling sys.exit(0), and call a "
            "command of click with standalone_mode=False",
            held.name,
        )


class Waiting(NamedTuple):
    """How the calls of a job wait for a run elsewhere."""

    may_wait_for_ever: bool
    # Whether a decorated call waits to see if that run has died.
    decorator_takes_over: bool


@dataclass
class _Turn(Context[Held | AlreadyDone | RunningElsewhere]):
    _is_irreversible = True

    connection: Connection
    key: _deadlock.Key
    settings: JobSettings
    may_wait_for_ever: bool
    takes_over: bool = False

    def _keys(self) -> list[_deadlock.Key]:
        return [self.key]

    def _fill(self, block: Block, *, is_blocking: bool) -> Call:
        may_wait = self.may_wait_for_ever or self.takes_over
        is_deadlock = may_wait and _deadlock.is_blocked(self.key, is_blocking=is_blocking)
        deadlock = _deadlock.message(self.key) if is_deadlock else None
        return self.connection.client().begin_job(self.settings, block.slot, deadlock, self.takes_over)

    def _target(self, slot: Slot, result: Json) -> Held | AlreadyDone | RunningElsewhere:
        match result:
            case {"already_done": run}:
                return AlreadyDone(_info.job_run(run))
            case {"running_elsewhere": info}:
                return RunningElsewhere(_info.lock_info(info))
        return Held(slot.held())


class SpawnedJob:
    """A job that runs itself, from `Job.spawn`. Dropping this object does not stop it."""

    def __init__(self, worker: Worker) -> None:
        self._worker = worker

    def stop(self) -> None:
        """Waits until the current run has ended and is recorded. This process then starts no further run.

        The work sees `held.is_stopping`. If it then raises an exception, calls `sys.exit`, or returns after it has
        seen the request, the run counts as interrupted, and another replica takes over immediately.

        When the call returns, a standby has also left the store's queue. During an outage, it logs a warning and
        returns after `op_timeout`, which all calls of `resign`, `stop` and `close` share.

        Raises:
            Closed: The client was closed first.
            OutOfAttempts: The job has a `once_for` id, and no attempts left.
        """
        self._worker.stop()

    async def stop_async(self) -> None:
        """Like `stop`, for asyncio. If the task is cancelled, the job still stops."""
        await self._worker.stop_async()


class Job:
    """A job, from `Locks.job`. Call `spawn` or `run`, or use it as a decorator. A run that raises is not done.

    The work's own `sys.exit(0)` is a success, and then ends the program as usual. The exit of `--help` or `--version`
    is not. Neither is an exit that a signal may have caused: one during a `KeyboardInterrupt`, under gevent, or in a
    process that has or had a signal handler of its own.

    The function must finish its work before it returns. If it returns a coroutine, a generator or a future without a
    result, the run fails with `TypeError`. The package can't detect other unfinished work, such as a running thread or
    a lazy query.
    """

    def __init__(
        self, connection: Connection, key: str, settings: JobSettings, *, once_for: str | None, waiting: Waiting
    ) -> None:
        connection.config.check_job(settings)
        self._connection = connection
        self._key = key
        self._settings = settings
        self._turn = _Turn(connection, connection.key(key), settings, waiting.may_wait_for_ever)
        self._once_for = once_for
        self._waiting = waiting
        _exit.watch_handlers()

    def run(self, body: Callable[[Held], T]) -> JobOutcome[T]:
        """Calls `body` under the lock, unless the job is done or running.

        Raises `Paused` during a pause, and `LeaseLost` if the lock is lost. If the loss is detected only after the
        success was recorded, it is logged as a warning instead.
        """
        _body.check(body)
        return self._run(self._turn, body)

    def _run(self, turn: _Turn, body: Callable[[Held], T]) -> JobOutcome[T]:
        own_exit = _exit.OwnExit()
        with turn as held:
            if not isinstance(held, Held):
                return held
            with _as_current(held, self._settings), own_exit:
                return Ran(_body.finished(body(held)))
        raise cast(SystemExit, own_exit.error)

    async def run_async(self, body: Callable[[Held], Awaitable[T]]) -> JobOutcome[T]:
        """Like `run`, for asyncio. If the lock is lost, `body` is cancelled."""
        _body.check(body)
        return await self._run_async(self._turn, body)

    async def _run_async(self, turn: _Turn, body: Callable[[Held], Awaitable[T]]) -> JobOutcome[T]:
        own_exit = _exit.OwnExit()
        async with turn as held:
            if not isinstance(held, Held):
                return held
            with _as_current(held, self._settings), own_exit:
                return Ran(_body.finished(await body(held)))
        raise cast(SystemExit, own_exit.error)

    def spawn(self, work: Callable[[Held], object]) -> SpawnedJob:
        """Runs the job whenever it is due, until `stop` or until the client is closed. Call it on every replica.

        `work` gets the held lock. Each run of a plain function has a new thread, and each run of an async one a new
        task of this loop. So does a coroutine that a plain function returns, as `lambda held: work(pool, held)` does;
        without a running loop, each run gets a new one. After each run, the package closes the run's Django database
        connections. The job belongs to this process, so call `spawn` after a fork.

        With `schedule`, a new job waits for its first scheduled time. Otherwise, it runs immediately unless it has
        already succeeded.

        An exception is logged, and the run is retried with backoff. Only `SystemExit` and `KeyboardInterrupt` in an
        async function end the program, as in any task. A plain function's own `sys.exit(0)` is a success even in a
        process with signal handlers, except under gevent. After a request to stop, `sys.exit` is an interruption.

        A thread can't be stopped. If its lock is lost, for example in a long outage, the run does not count even if it
        finishes, and is repeated. Call `held.check()` between steps. Five seconds after the loss, the job stops waiting
        for that thread, and further runs start beside it. While 16 such threads live, this process starts no run.

        The thread does not keep a program alive. The end of `asyncio.run` cancels the task, so await `stop_async`
        first.
        """
        _worker.check(work)
        runs = self._connection.client().spawn_job(self._settings)
        around = functools.partial(_as_current, job=self._settings)
        return SpawnedJob(Worker(self._turn.key, runs, work, around, HungThreads()))

    @overload
    def __call__(self, body: Callable[P, Coroutine[Any, Any, T]]) -> Callable[P, Coroutine[Any, Any, T | None]]: ...

    @overload
    def __call__(self, body: Callable[P, T]) -> Callable[P, T | None]: ...

    def __call__(self, body: Callable[P, Any]) -> Callable[P, Any]:
        """Makes each call of a plain or async function a run of this job. A skipped call returns `None`.

        A task queue takes that `None` for a success, even if the run elsewhere has died. So by default, a call with an
        id waits for that run. A call with a period waits until a dead holder's lease would have ended, but for one
        period at most, and is then skipped with a warning. `wait=True` always waits, and `wait=False` skips at once.

        The key and `once_for` are templates over the function's parameters, so each tenant of `"invoices/{tenant}"` has
        a job of its own. Braces that name no parameter raise `ValueError`, and a whole set or dict raises `TypeError`.
        The function finds its lock with `current_job`.
        """
        _body.check(body)
        job_for = self._template_for(body)

        def run(*args: P.args, **kwargs: P.kwargs) -> object:
            job = job_for(args, kwargs)
            return job._value(job._run(job._decorators_turn(), lambda _: body(*args, **kwargs)))

        async def run_async(*args: P.args, **kwargs: P.kwargs) -> object:
            job = job_for(args, kwargs)
            return job._value(await job._run_async(job._decorators_turn(), lambda _: body(*args, **kwargs)))

        return functools.wraps(body)(run_async if _body.is_async(body) else run)

    def _decorators_turn(self) -> _Turn:
        return replace(self._turn, takes_over=self._waiting.decorator_takes_over)

    def _template_for(self, body: Callable[..., object]) -> Callable[[tuple[object, ...], dict[str, object]], "Job"]:
        """Returns a function that finds the job for the arguments of a call."""
        try:
            signature = _body.signature(body)
        except ValueError:
            # Some built-in functions have no signature.
            signature = inspect.Signature()
        templates = (self._key, self._once_for or "")
        for template in templates:
            _template.check_job(template, signature.parameters)
        if not any(_template.names_any(template, signature.parameters) for template in templates):
            return lambda *_: self
        formatter = _template.KeyFormatter()

        def job_for(args: tuple[object, ...], kwargs: dict[str, object]) -> Job:
            arguments = _template.arguments(signature, args, kwargs)
            key = text("key", formatter.fill_named(self._key, arguments))
            once_for = self._once_for and text("once_for", formatter.fill_named(self._once_for, arguments))
            settings = self._settings.renamed(key, once_for)
            return Job(self._connection, key, settings, once_for=once_for, waiting=self._waiting)

        return job_for

    def _value(self, outcome: JobOutcome[T]) -> T | None:
        if isinstance(outcome, Ran):
            return outcome.value
        if isinstance(outcome, RunningElsewhere):
            # The caller, such as Celery, takes `None` for a success, although the other run may have crashed.
            logger.warning(
                "skipped the job %r, because it is running elsewhere; pass wait=True to take over if that run fails",
                self._key,
            )
        return None

    def history(self) -> JobHistory:
        """Returns the last runs."""
        return _info.job_history(wait(self._connection.client().job_history(self._settings)))

    async def history_async(self) -> JobHistory:
        """Like `history`, for asyncio."""
        return _info.job_history(await wait_async(self._connection.client().job_history(self._settings)))

    def forget(self) -> bool:
        """Deletes the run history and all ids, so that the job runs again. Returns whether there was a history.

        Raises:
            InvalidConfig: This object has `once_for`, but other ids would run again too. Use `force` for a single id.
        """
        return bool(wait(self._connection.client().forget_job(self._settings)))

    async def forget_async(self) -> bool:
        """Like `forget`, for asyncio."""
        return bool(await wait_async(self._connection.client().forget_job(self._settings)))

    def pause(self, reason: str | None = None, *, until: datetime | None = None) -> None:
        """Pauses the job on all replicas, until `resume` or the time `until`. A run in progress finishes.

        A spawned job waits, and `run` and the decorator raise `Paused`. Runs missed during the pause are
        skipped. Raises `InvalidKey` if the store does not know the job.
        """
        wait(self._pause(reason, until))

    async def pause_async(self, reason: str | None = None, *, until: datetime | None = None) -> None:
        """Like `pause`, for asyncio."""
        await wait_async(self._pause(reason, until))

    def _pause(self, reason: str | None, until: datetime | None) -> Call:
        client = self._connection.client()
        return client.pause_job(self._settings, optional(text, "reason", reason), optional(moment, "until", until))

    def resume(self) -> bool:
        """Ends the job's pause. Returns whether it was paused."""
        return bool(wait(self._connection.client().resume_job(self._settings)))

    async def resume_async(self) -> bool:
        """Like `resume`, for asyncio."""
        return bool(await wait_async(self._connection.client().resume_job(self._settings)))

    def retry(self) -> bool:
        """Resets the attempts of a period or id that has not succeeded. Returns `False` if no run would start.

        Raises `InvalidKey` if the store does not know the job.
        """
        return bool(wait(self._connection.client().retry_job(self._settings)))

    async def retry_async(self) -> bool:
        """Like `retry`, for asyncio."""
        return bool(await wait_async(self._connection.client().retry_job(self._settings)))

    def __repr__(self) -> str:
        return f"<dlocks.Job {self._key!r}>"
