"""Makes each `with` statement the only owner of its lock.

A plain `__exit__` method has two faults. A signal handler can raise at its first instruction, and the lock would then
be renewed for ever. And if threads share a lock object, the method can't tell whose permit to release.

So each lookup of `__exit__` creates a new callable. The statement looks it up just before it calls `__enter__`, which
ties the lock to that callable with a weak reference. However the statement ends, it drops the callable. No Python
frame refers to the callable, so no traceback keeps it alive.
"""

import asyncio
import sys
import threading
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, Generic, TypeAlias, TypeVar

from ._block import Block
from ._info import Json
from ._native import Call, Slot
from ._waiting import wait, wait_async

T = TypeVar("T")
# The ids of a context manager and of a frame, and a line number.
_Place: TypeAlias = tuple[int, int, int]
_Leave: TypeAlias = weakref.ref["partial[object]"]


class _Lookups(threading.local):
    last: tuple[_Place, _Leave] | None = None


_lookups = _Lookups()
# Blocks that no statement owns, such as those of `contextlib.ExitStack`, each with its context manager and caller.
_entered_by_call: dict[Block, tuple[object, object]] = {}


def _place_of_statement(context: object) -> _Place:
    frame = sys._getframe(1)
    # A greenlet or a thread can call the method without any frame of its own.
    frame = frame.f_back or frame
    return id(context), id(frame), frame.f_lineno


def _take_lookup(place: _Place) -> tuple[Block, _Leave | None]:
    lookup = _lookups.last
    _lookups.last = None
    if lookup and lookup[0] == place and (arguments := getattr(lookup[1](), "args", None)):
        return arguments[0], lookup[1]
    return Block(), None


def _caller() -> object:
    try:
        return asyncio.current_task()
    except RuntimeError:
        greenlet = sys.modules.get("greenlet")
        return greenlet.getcurrent() if greenlet else threading.get_ident()


def _take_entered_by_call(context: object) -> Block:
    callers = {block: caller for block, (entered, caller) in _entered_by_call.copy().items() if entered is context}
    blocks = [block for block, caller in callers.items() if caller == _caller()][-1:] or list(callers)
    if len(blocks) != 1:
        raise RuntimeError("this thread or task has not entered the lock; use acquire() and pass its guard on")
    del _entered_by_call[blocks[0]]
    return blocks[0]


class _Exit:
    """The descriptor for `__exit__` and `__aexit__`."""

    def __init__(self, leave: Callable[[Block, BaseException | None], object]) -> None:
        self._leave = leave

    def __get__(self, context: "Context[Any] | None", _: type | None = None) -> Callable[..., object]:
        if context is None:
            return partial(self._exit, None)
        leave = partial(self._exit, Block(), context)
        _lookups.last = (_place_of_statement(context), weakref.ref(leave))
        return leave

    def _exit(
        self, block: Block | None, context: object, _type: object, error: BaseException | None, _traceback: object
    ) -> object:
        return self._leave(block if block and block.statement else _take_entered_by_call(context), error)


class Context(ABC, Generic[T]):
    """A context manager for `with` and `async with` that threads and tasks can share."""

    @abstractmethod
    def _fill(self, block: Block) -> Call | None:
        """Puts a guard into the block's slot, or returns the call that does so."""

    @abstractmethod
    def _target(self, slot: Slot, result: Json) -> T:
        """Returns the value for `as`."""

    def _begin(self, block: Block, leave: _Leave | None) -> Call | None:
        call = self._fill(block)
        if leave and leave():
            block.statement = weakref.ref(leave(), block.slot.abandon)
        return call

    def _entered(self, block: Block, result: Json) -> T:
        target = self._target(block.slot, result)
        if not block.statement:
            _entered_by_call[block] = (self, _caller())
        return target

    def __enter__(self) -> T:
        block, leave = _take_lookup(_place_of_statement(self))
        try:
            call = self._begin(block, leave)
            return self._entered(block, call and wait(call))
        except BaseException:
            block.slot.abandon()
            raise

    def __aenter__(self) -> Coroutine[None, None, T]:
        return self._enter_async(*_take_lookup(_place_of_statement(self)))

    async def _enter_async(self, block: Block, leave: _Leave | None) -> T:
        try:
            call = self._begin(block, leave)
            result = call and await wait_async(call)
            block.cancel_task_on_loss()
            return self._entered(block, result)
        except BaseException:
            block.slot.abandon()
            raise

    if TYPE_CHECKING:

        def __exit__(
            self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None, /
        ) -> None: ...

        async def __aexit__(
            self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None, /
        ) -> None: ...

    else:
        __exit__ = _Exit(Block.leave)
        __aexit__ = _Exit(Block.leave_async)
