"""Jobs: work that succeeds once per period or id."""

import asyncio
import concurrent.futures
import functools
import inspect
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import AsyncContextDecorator, ContextDecorator, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Generic, ParamSpec, TypeAlias, TypeVar, overload

from . import _info
from ._arguments import wrong_type
from ._block import Block
from ._connection import Connection
from ._context import Context
from ._held import Held
from ._info import JobHistory, JobRun, Json, LockInfo
from ._log import logger
from ._native import Call, JobSettings, Slot
from ._waiting import wait, wait_async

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
def _as_current(held: Held) -> Iterator[None]:
    previous = _current.set(held)
    try:
        yield
    finally:
        _current.reset(previous)


def _check_body(body: object) -> None:
    if not callable(body):
        raise wrong_type("body", "a function", body)


def _finished(value: T) -> Ran[T]:
    """Refuses a value whose code would run after the release, and stops that code if it can."""
    if inspect.iscoroutine(value):
        value.close()
    elif asyncio.isfuture(value) or isinstance(value, concurrent.futures.Future):
        value.cancel()

    if inspect.isawaitable(value):
        remedy = "await it in an async function, and decorate that function or pass it to run_async"
    elif isinstance(value, concurrent.futures.Future):
        remedy = "wait for its result()"
    elif isinstance(value, (ContextDecorator, AsyncContextDecorator)) and hasattr(value, "gen"):
        remedy = "a job can't be a context manager, so use the context manager inside the job"
    elif _is_lazy_iterator(value):
        remedy = "return a list"
    else:
        return Ran(value)
    raise TypeError(f"body returned a {type(value).__name__} object, whose work would run without the lock; {remedy}")


def _is_lazy_iterator(value: object) -> bool:
    """Other iterators, such as files and database cursors, can be the result of finished work."""
    is_generator = inspect.isgenerator(value) or inspect.isasyncgen(value)
    return is_generator or isinstance(value, (map, filter)) or type(value).__module__ == "itertools"


@dataclass
class _Turn(Context[Held | AlreadyDone | RunningElsewhere]):
    connection: Connection
    settings: JobSettings

    def _fill(self, block: Block) -> Call:
        return self.connection.client().begin_job(self.settings, block.slot)

    def _target(self, slot: Slot, result: Json) -> Held | AlreadyDone | RunningElsewhere:
        match result:
            case {"already_done": run}:
                return AlreadyDone(_info.job_run(run))
            case {"running_elsewhere": info}:
                return RunningElsewhere(_info.lock_info(info))
        return Held(slot.held())


class Job:
    """A job, from `Locks.job`. Use it as a decorator, or call `run`. A run that raises does not count as done."""

    def __init__(self, connection: Connection, key: str, settings: JobSettings) -> None:
        connection.config.check_job(settings)
        self._connection = connection
        self._key = key
        self._settings = settings

    def run(self, body: Callable[[Held], T]) -> JobOutcome[T]:
        """Calls `body` under the lock, unless the job is done or running.

        Raises `LeaseLost` after a loss. One that shows only after the success is recorded is logged as a warning.
        """
        _check_body(body)
        with _Turn(self._connection, self._settings) as turn:
            if not isinstance(turn, Held):
                return turn
            with _as_current(turn):
                return _finished(body(turn))

    async def run_async(self, body: Callable[[Held], Awaitable[T]]) -> JobOutcome[T]:
        """Like `run`, for asyncio. A loss cancels `body`."""
        _check_body(body)
        async with _Turn(self._connection, self._settings) as turn:
            if not isinstance(turn, Held):
                return turn
            with _as_current(turn):
                return _finished(await body(turn))

    @overload
    def __call__(self, body: Callable[P, Coroutine[Any, Any, T]]) -> Callable[P, Coroutine[Any, Any, T | None]]: ...

    @overload
    def __call__(self, body: Callable[P, T]) -> Callable[P, T | None]: ...

    def __call__(self, body: Callable[P, Any]) -> Callable[P, Any]:
        """Makes each call of a plain or async function a run of this job. A skipped call returns `None`."""
        _check_body(body)

        def run(*args: P.args, **kwargs: P.kwargs) -> object:
            return self._value(self.run(lambda _: body(*args, **kwargs)))

        async def run_async(*args: P.args, **kwargs: P.kwargs) -> object:
            return self._value(await self.run_async(lambda _: body(*args, **kwargs)))

        return functools.wraps(body)(run_async if inspect.iscoroutinefunction(body) else run)

    def _value(self, outcome: JobOutcome[T]) -> T | None:
        if isinstance(outcome, Ran):
            return outcome.value
        state = "already done" if isinstance(outcome, AlreadyDone) else "running elsewhere"
        logger.info("skipped the job %r, because it is %s", self._key, state)
        return None

    def history(self) -> JobHistory:
        """Returns the last runs."""
        return _info.job_history(wait(self._connection.client().job_history(self._settings)))

    async def history_async(self) -> JobHistory:
        """Like `history`, for asyncio."""
        return _info.job_history(await wait_async(self._connection.client().job_history(self._settings)))

    def forget(self) -> bool:
        """Forgets all runs, so that the job runs again. Returns whether there were any."""
        return bool(wait(self._connection.client().forget_job(self._settings)))

    async def forget_async(self) -> bool:
        """Like `forget`, for asyncio."""
        return bool(await wait_async(self._connection.client().forget_job(self._settings)))

    def __repr__(self) -> str:
        return f"<dlocks.Job {self._key!r}>"
