"""Makes each `with` statement the only owner of its lock.

A plain `__exit__` method has two faults. A signal handler can raise at its first instruction, and the lock would then
be renewed for ever. And if threads share a lock object, the method can't tell whose permit to release.

So each lookup of `__exit__` creates a new callable. The statement looks it up just before it calls `__enter__`, which
ties the lock to that callable with a weak reference. However the statement ends, it drops the callable. No Python
frame refers to the callable, so no traceback keeps it alive.

`contextlib.ExitStack` also looks up `__exit__` before it calls `__enter__`, so its callable ends the right block too.
But that callable does not own the lock, because a program may drop it with `pop_all` and call `__exit__` itself.
"""

import asyncio
import sys
import threading
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, Generic, NamedTuple, TypeAlias, TypeVar

from ._block import Block
from ._info import Json
from ._native import Call, Slot, leak
from ._waiting import wait, wait_async

T = TypeVar("T")
_Leave: TypeAlias = weakref.ref["partial[object]"]


class _Place(NamedTuple):
    """Where a method was looked up or called."""

    # The ids of a frame and of its code. A later frame can have the same id.
    frame: tuple[int, int]
    line: int


class _Entry(NamedTuple):
    context: object
    caller: object
    leave: _Leave | None


class _Lookups(threading.local):
    # Also has the id of the context manager, or of its class.
    last: tuple[int, _Place, _Leave] | None = None


_lookups = _Lookups()
# Blocks that no statement owns, such as those of `contextlib.ExitStack`.
_entered_by_call: dict[Block, _Entry] = {}


def _place_of_caller() -> _Place:
    frame = sys._getframe(1)
    # A greenlet or a thread can call the method without any frame of its own.
    frame = frame.f_back or frame
    return _Place((id(frame), id(frame.f_code)), frame.f_lineno)


def _take_lookup(context: object, place: _Place) -> tuple[Block, _Leave | None, bool]:
    """Returns the block to enter, the callable that will end it, and whether a statement owns that callable."""
    lookup = _lookups.last
    _lookups.last = None
    if lookup:
        owner, earlier, leave = lookup
        is_statement = owner == id(context) and earlier == place
        is_stack = owner == id(type(context)) and earlier.frame == place.frame and earlier.line < place.line
        if (is_statement or is_stack) and (arguments := getattr(leave(), "args", None)):
            return arguments[0], leave, is_statement
    return Block(), None, False


def _caller() -> object:
    try:
        return asyncio.current_task()
    except RuntimeError:
        greenlet = sys.modules.get("greenlet")
        return greenlet.getcurrent() if greenlet else threading.get_ident()


def _take_entered_by_call(context: object, block: Block) -> Block:
    entry = _entered_by_call.get(block)
    if not entry or entry.context is not context:
        block = _entered_by_hand(context)
    del _entered_by_call[block]
    return block


def spare_blocks_at_exit() -> None:
    """Stops the interpreter's teardown from releasing the locks of blocks that no statement owns."""
    leak(_entered_by_call)


def _entered_by_hand(context: object) -> Block:
    """Returns the caller's latest block, or else the only block. A block that a stack will end comes last."""
    entries = {block: entry for block, entry in _entered_by_call.copy().items() if entry.context is context}
    by_hand = [block for block, entry in entries.items() if not (entry.leave and entry.leave())]
    blocks = [block for block in by_hand if entries[block].caller == _caller()][-1:] or by_hand or list(entries)
    if len(blocks) != 1:
        raise RuntimeError("this thread or task has not entered the lock; use acquire() and pass its guard on")
    return blocks[0]


class _Exit:
    """The descriptor for `__exit__` and `__aexit__`."""

    def __init__(self, leave: Callable[[Block, BaseException | None], object]) -> None:
        self._leave = leave

    def __get__(self, context: "Context[Any] | None", kind: type | None = None) -> Callable[..., object]:
        leave = partial(self._exit, Block()) if context is None else partial(self._exit, Block(), context)
        _lookups.last = (id(kind if context is None else context), _place_of_caller(), weakref.ref(leave))
        return leave

    def _exit(
        self, block: Block, context: object, _type: object, error: BaseException | None, _traceback: object
    ) -> object:
        return self._leave(block if block.statement else _take_entered_by_call(context, block), error)


class Context(ABC, Generic[T]):
    """A context manager for `with` and `async with` that threads and tasks can share."""

    @abstractmethod
    def _fill(self, block: Block) -> Call | None:
        """Puts a guard into the block's slot, or returns the call that does so."""

    @abstractmethod
    def _target(self, slot: Slot, result: Json) -> T:
        """Returns the value for `as`."""

    def _begin(self, block: Block, leave: _Leave | None, is_statement: bool) -> Call | None:
        call = self._fill(block)
        if is_statement and leave and leave():
            block.statement = weakref.ref(leave(), block.slot.abandon)
        return call

    def _entered(self, block: Block, leave: _Leave | None, result: Json) -> T:
        target = self._target(block.slot, result)
        if not block.statement:
            _entered_by_call[block] = _Entry(self, _caller(), leave)
        return target

    def __enter__(self) -> T:
        block, leave, is_statement = _take_lookup(self, _place_of_caller())
        try:
            call = self._begin(block, leave, is_statement)
            return self._entered(block, leave, call and wait(call))
        except BaseException:
            block.slot.abandon()
            raise

    def __aenter__(self) -> Coroutine[None, None, T]:
        return self._enter_async(*_take_lookup(self, _place_of_caller()))

    async def _enter_async(self, block: Block, leave: _Leave | None, is_statement: bool) -> T:
        try:
            call = self._begin(block, leave, is_statement)
            result = call and await wait_async(call)
            block.cancel_task_on_loss()
            return self._entered(block, leave, result)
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
