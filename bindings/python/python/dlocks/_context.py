"""Ties each block to the `__exit__` that will end it.

A plain `__exit__` method has two faults. A signal handler can raise at its first instruction, and the lock would then
be renewed for ever. And if threads share a lock object, the method can't tell whose permit to release.

So each lookup of `__exit__` creates a new callable. A `with` statement and `contextlib.ExitStack` both look it up
before they call `__enter__`, so the thread's next `__enter__` gives its block to that callable.

Native code notes the call of the callable, before a signal handler can run. If the callable is dropped after that, it
frees the lock. No Python frame refers to it, so no traceback keeps it alive. A callable that is dropped without a call
frees nothing, because a program may drop it with `pop_all`, and call `__exit__` itself.
"""

import threading
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Iterable
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, Generic, NamedTuple, TypeVar

from . import _deadlock
from ._block import Block
from ._info import Json
from ._native import Call, Exit, Slot, leak
from ._waiting import wait, wait_async

T = TypeVar("T")


class _Leave(Exit):
    __call__ = property(Exit.begin_call)


class _Lookup(NamedTuple):
    # The id of the context manager, or of its class.
    subject: int
    # Up to Python 3.14, `ExitStack` looks `__exit__` up on the class. A `with` statement never does.
    is_on_class: bool
    block: Block
    leave: weakref.ref[_Leave]


class _Entry(NamedTuple):
    context: object
    caller: int
    lookup: _Lookup | None

    def is_awaited(self) -> bool:
        """Whether a statement or a stack will end the block."""
        return bool(self.lookup and self.lookup.leave())


class _Lookups(threading.local):
    last: _Lookup | None = None


_lookups = _Lookups()
_open: dict[Block, _Entry] = {}


def _take_lookup(context: object) -> _Lookup | None:
    lookup = _lookups.last
    _lookups.last = None
    if lookup and lookup.subject == id(type(context) if lookup.is_on_class else context) and lookup.leave():
        return lookup
    return None


def spare_blocks_at_exit() -> None:
    """Stops the interpreter's teardown from releasing the locks of open blocks."""
    leak(_open)


def stop_keeping_runs_at_exit() -> None:
    """No event loop will end these blocks any more, and the threads of their pools have ended."""
    for block in _open.copy():
        block.slot.keep_run(False)


def open_blocks() -> list[tuple[Block, object]]:
    """Returns each open block with its context manager."""
    return [(block, entry.context) for block, entry in _open.copy().items()]


def _entered_by_hand(context: object) -> Block:
    """Returns the caller's latest block, or else the only block. A block that a stack will end comes last."""
    caller = _deadlock.caller()
    entries = {
        block: entry
        for block, entry in _open.copy().items()
        # An `__exit__` that was interrupted has freed its lock, but left its entry.
        if entry.context is context and not (entry.lookup and block.slot.was_abandoned())
    }
    by_hand = [block for block, entry in entries.items() if not entry.is_awaited()]
    # The other blocks may be those of other threads' statements.
    of_stacks = [
        block
        for block, entry in entries.items()
        if entry.caller == caller or (entry.lookup and entry.lookup.is_on_class)
    ]
    blocks = [block for block in by_hand if entries[block].caller == caller][-1:] or by_hand or of_stacks
    if len(blocks) != 1:
        raise RuntimeError("this thread or task has not entered the lock; use acquire() and pass its guard on")
    return blocks[0]


class _ExitMethod:
    """The descriptor for `__exit__` and `__aexit__`."""

    def __init__(self, leave: Callable[[Block, BaseException | None], object]) -> None:
        self._leave = leave

    def __get__(self, context: "Context[Any] | None", kind: type | None = None) -> _Leave:
        block = Block()
        is_on_class = context is None
        leave = _Leave(partial(self._exit, block) if is_on_class else partial(self._exit, block, context))
        _lookups.last = _Lookup(id(kind if is_on_class else context), is_on_class, block, weakref.ref(leave))
        return leave

    def _exit(
        self, block: Block, context: object, _type: object, error: BaseException | None, _traceback: object
    ) -> object:
        entry = _open.get(block)
        if not entry or entry.context is not context:
            block = _entered_by_hand(context)
        del _open[block]
        try:
            return self._leave(block, error)
        finally:
            _deadlock.forget(block)


class Context(ABC, Generic[T]):
    """A context manager for `with` and `async with` that threads and tasks can share."""

    _is_irreversible: bool = False

    @abstractmethod
    def _fill(self, block: Block, *, is_blocking: bool) -> Call | None:
        """Puts a guard into the block's slot, or returns the call that does so."""

    @abstractmethod
    def _target(self, slot: Slot, result: Json) -> T:
        """Returns the value for `as`."""

    @abstractmethod
    def _keys(self) -> Iterable[_deadlock.Key]:
        """Returns the locks that a block may hold."""

    def _entered(self, block: Block, lookup: _Lookup | None, result: Json) -> T:
        target = self._target(block.slot, result)
        # A callable from the class may be meant for another object.
        if lookup and not lookup.is_on_class and (leave := lookup.leave()):
            leave.own(block.slot)
        _open[block] = _Entry(self, _deadlock.caller(), lookup)
        return target

    def __enter__(self) -> T:
        lookup = _take_lookup(self)
        block = lookup.block if lookup else Block()
        try:
            call = self._fill(block, is_blocking=True)
            # A signal handler may ask for the same lock as soon as the wait has filled the slot.
            _deadlock.note(block, self._keys())
            return self._entered(block, lookup, call and wait(call, is_irreversible=self._is_irreversible))
        except BaseException:
            block.slot.abandon()
            _forget(block)
            raise

    def __aenter__(self) -> Coroutine[None, None, T]:
        return self._enter_async(_take_lookup(self))

    async def _enter_async(self, lookup: _Lookup | None) -> T:
        block = lookup.block if lookup else Block()
        try:
            call = self._fill(block, is_blocking=False)
            result = call and await wait_async(call)
            _deadlock.note(block, self._keys())
            block.begin_async()
            return self._entered(block, lookup, result)
        except BaseException:
            block.slot.abandon()
            _forget(block)
            raise

    if TYPE_CHECKING:

        def __exit__(
            self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None, /
        ) -> None: ...

        async def __aexit__(
            self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None, /
        ) -> None: ...

    else:
        __exit__ = _ExitMethod(Block.leave)
        __aexit__ = _ExitMethod(Block.leave_async)


def _forget(block: Block) -> None:
    _open.pop(block, None)
    _deadlock.forget(block)
