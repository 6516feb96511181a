"""Finds out whether a thread or task would wait for its own open block.

Guards don't count, because a program may pass them to another thread.
"""

import asyncio
import sys
import threading
from collections.abc import Iterable
from contextvars import ContextVar
from typing import NamedTuple

from ._block import Block


class Key(NamedTuple):
    """Names a lock for all clients of this process."""

    url: str
    prefix: str | None
    name: str

    def __repr__(self) -> str:
        """The URL may contain a password."""
        return repr(self.name)


class _Owner:
    """A thread, greenlet or task, within one `contextvars.Context`.

    A pool that runs each call in a copy of a context, as FastAPI's does, may enter a generator's block on one thread
    and end it on another. The next call on the first thread is then not the block's owner, and may wait.
    """

    def __init__(self) -> None:
        self.caller = caller()
        self.loop = running_loop()
        self.blocks: dict[Key, list[Block]] = {}


_owner: ContextVar[_Owner] = ContextVar("dlocks.owner")
_noted: dict[Block, tuple[_Owner, set[Key]]] = {}


def running_loop() -> int | None:
    # Unlike `get_running_loop`, this raises no exception on a plain thread, where each block asks several times.
    loop = asyncio._get_running_loop()
    return None if loop is None else id(loop)


def caller() -> int:
    """Identifies the current task, greenlet or thread, without keeping it alive."""
    if running_loop() is not None and (task := asyncio.current_task()):
        return id(task)
    greenlet = sys.modules.get("greenlet")
    if greenlet and greenlet.getcurrent().parent is not None:
        return id(greenlet.getcurrent())
    return threading.get_ident()


def _current_owner() -> _Owner:
    owner = _owner.get(None)
    # A task inherits the variable from the code that has created it.
    if owner is None or owner.caller != caller():
        owner = _Owner()
        _owner.set(owner)
    return owner


def note(block: Block, keys: Iterable[Key]) -> None:
    """Makes the caller the owner of a block that may hold these locks."""
    owner = _current_owner()
    distinct = set(keys)
    _noted[block] = (owner, distinct)
    for key in distinct:
        # An `__exit__` that was interrupted has freed its lock, but left its note.
        for stale in [other for other in owner.blocks.get(key, ()) if other.slot.was_abandoned()]:
            forget(stale)
        owner.blocks.setdefault(key, []).append(block)


def forget(block: Block) -> None:
    if noted := _noted.pop(block, None):
        owner, keys = noted
        for key in keys:
            if others := [other for other in owner.blocks.pop(key, ()) if other is not block]:
                owner.blocks[key] = others


def is_blocked(key: Key, *, is_blocking: bool, shared: bool = False, permits: int | None = None) -> bool:
    """Whether the lock can't be granted before one of the caller's own blocks has ended."""
    loop = running_loop() if is_blocking else None
    if loop is None:
        blocks = _current_owner().blocks.get(key, [])
    else:
        # A wait that blocks the loop also stops the other tasks.
        blocks = [block for block, (owner, keys) in _noted.copy().items() if owner.loop == loop and key in keys]
    limits = [limit for block in blocks if (limit := block.slot.limit_for(key.name, shared)) is not None]
    return len(limits) >= min([permits or 1, *limits])


def message(key: Key) -> str:
    return (
        f"this thread or task would wait for ever for {key.name!r}, which its own open block holds; "
        "locks are not reentrant, so take the lock only once, or set wait_at_most"
    )
