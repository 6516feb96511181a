"""Jobs: work that succeeds once per period or id."""

import functools
import inspect
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Generic, ParamSpec, TypeAlias, TypeVar, overload

from . import _body, _deadlock, _info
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


@dataclass
class _Turn(Context[Held | AlreadyDone | RunningElsewhere]):
    connection: Connection
    key: _deadlock.Key
    settings: JobSettings
    waits_without_limit: bool

    def _keys(self) -> list[_deadlock.Key]:
        return [self.key]

    def _fill(self, block: Block, *, is_blocking: bool) -> Call:
        is_deadlock = self.waits_without_limit and _deadlock.is_blocked(self.key, is_blocking=is_blocking)
        deadlock = _deadlock.message(self.key) if is_deadlock else None
        return self.connection.client().begin_job(self.settings, block.slot, deadlock)

    def _target(self, slot: Slot, result: Json) -> Held | AlreadyDone | RunningElsewhere:
        match result:
            case {"already_done": run}:
                return AlreadyDone(_info.job_run(run))
            case {"running_elsewhere": info}:
                return RunningElsewhere(_info.lock_info(info))
        return Held(slot.held())


class Job:
    """A job, from `Locks.job`. Use it as a decorator, or call `run`. A run that raises does not count as done."""

    def __init__(self, connection: Connection, key: str, settings: JobSettings, *, waits_without_limit: bool) -> None:
        connection.config.check_job(settings)
        self._connection = connection
        self._key = key
        self._settings = settings
        self._turn = _Turn(connection, connection.key(key), settings, waits_without_limit)

    def run(self, body: Callable[[Held], T]) -> JobOutcome[T]:
        """Calls `body` under the lock, unless the job is done or running.

        Raises `LeaseLost` after a loss. One that shows only after the success is recorded is logged as a warning.
        """
        _body.check(body)
        with self._turn as turn:
            if not isinstance(turn, Held):
                return turn
            with _as_current(turn):
                return Ran(_body.finished(body(turn)))

    async def run_async(self, body: Callable[[Held], Awaitable[T]]) -> JobOutcome[T]:
        """Like `run`, for asyncio. A loss cancels `body`."""
        _body.check(body)
        async with self._turn as turn:
            if not isinstance(turn, Held):
                return turn
            with _as_current(turn):
                return Ran(_body.finished(await body(turn)))

    @overload
    def __call__(self, body: Callable[P, Coroutine[Any, Any, T]]) -> Callable[P, Coroutine[Any, Any, T | None]]: ...

    @overload
    def __call__(self, body: Callable[P, T]) -> Callable[P, T | None]: ...

    def __call__(self, body: Callable[P, Any]) -> Callable[P, Any]:
        """Makes each call of a plain or async function a run of this job. A skipped call returns `None`."""
        _body.check(body)

        def run(*args: P.args, **kwargs: P.kwargs) -> object:
            return self._value(self.run(lambda _: body(*args, **kwargs)))

        async def run_async(*args: P.args, **kwargs: P.kwargs) -> object:
            return self._value(await self.run_async(lambda _: body(*args, **kwargs)))

        return functools.wraps(body)(run_async if inspect.iscoroutinefunction(body) else run)

    def _value(self, outcome: JobOutcome[T]) -> T | None:
        if isinstance(outcome, Ran):
            return outcome.value
        if isinstance(outcome, AlreadyDone):
            logger.info("skipped the job %r, because it is already done", self._key)
        else:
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
        """Forgets all runs, so that the job runs again. Returns whether there were any."""
        return bool(wait(self._connection.client().forget_job(self._settings)))

    async def forget_async(self) -> bool:
        """Like `forget`, for asyncio."""
        return bool(await wait_async(self._connection.client().forget_job(self._settings)))

    def __repr__(self) -> str:
        return f"<dlocks.Job {self._key!r}>"
