"""Locks that can be acquired: one, all of several, or any of several."""

from abc import abstractmethod
from collections.abc import Callable
from datetime import timedelta
from functools import partial, wraps
from typing import Any, Generic, NamedTuple, Self, TypeVar, cast

from . import _body, _deadlock, _guard, _template
from ._arguments import text
from ._block import Block
from ._connection import Connection
from ._context import Context
from ._guard import AllGuard, LockGuard
from ._held import AllHeld, Held, Validity
from ._info import Json
from ._native import Call, LockSettings, Slot, Target

H = TypeVar("H", bound=Validity)
G = TypeVar("G", bound=_guard.Guard[Any])
F = TypeVar("F", bound=Callable[..., Any])


class Settings(NamedTuple):
    """The arguments of `LockSettings`, in a form that can be pickled."""

    key: str
    ttl: timedelta | None
    wait_at_most: timedelta | None
    shared: bool
    permits: int | None
    max_hold: timedelta | None
    at_least: timedelta | None
    margin: timedelta | None
    label: str | None


class Acquirable(Context[H], Generic[H, G]):
    """What `Lock`, `AllLocks` and `AnyLock` have in common."""

    _held_type: type[H]
    _guard_type: type[G]
    _needs_all_parts = True

    def __init__(self, connection: Connection, parts: list[Settings]) -> None:
        self._connection = connection
        self._parts = parts
        self._wanted = self._combine([LockSettings(*part) for part in parts])

    @abstractmethod
    def _combine(self, parts: list[LockSettings]) -> Target: ...

    def acquire(self) -> G:
        """Waits for the lock, and returns the guard that releases it. Prefer a `with` block.

        Raises:
            TimedOut: Others held the lock, or kept changing it, for longer than `wait_at_most`.
            Unavailable: The store did not respond.
            Deadlock: The wait has no timeout, and an open block of this thread or task holds the lock.
        """
        return _guard.acquire(self._connection, partial(self._acquire, is_blocking=True), self._guard_type)

    async def acquire_async(self) -> G:
        """Like `acquire`, for asyncio. A cancelled call leaves no lock and no queue entry behind."""
        return await _guard.acquire_async(self._connection, partial(self._acquire, is_blocking=False), self._guard_type)

    def try_acquire(self) -> G | None:
        """Acquires the lock if it is free, and returns `None` otherwise. Never waits, even with `wait_at_most`."""
        fill = partial(self._connection.client().try_acquire, self._wanted)
        return _guard.acquire(self._connection, fill, self._guard_type._if_filled)

    async def try_acquire_async(self) -> G | None:
        """Like `try_acquire`, for asyncio."""
        fill = partial(self._connection.client().try_acquire, self._wanted)
        return await _guard.acquire_async(self._connection, fill, self._guard_type._if_filled)

    def __call__(self, body: F) -> F:
        """Makes each call of a plain or async function wait for the lock, and hold it until the function returns.

        The key is a template for `str.format` over the function's arguments, such as `"orders/{order.id}"`. Write
        `{{` and `}}` for braces. A generator can't be decorated. If you need the token, use a `with` block.

        A whole set or dict in the key raises `TypeError`, because its order can differ between processes.
        """
        _body.check(body)
        if _body.is_generator(body):
            raise TypeError("body is a generator, which would run without the lock; take the lock in its consumer")
        signature = _body.signature(body)
        for part in self._parts:
            _template.check(part.key, signature)
        formatter = _template.KeyFormatter()

        def lock_for(args: tuple[object, ...], kwargs: dict[str, object]) -> Acquirable[H, G]:
            arguments = _template.arguments(signature, args, kwargs)
            parts = [part._replace(key=text("key", formatter.fill(part.key, arguments))) for part in self._parts]
            return type(self)(self._connection, parts)

        def run(*args: object, **kwargs: object) -> object:
            with lock_for(args, kwargs):
                return _body.finished(body(*args, **kwargs))

        async def run_async(*args: object, **kwargs: object) -> object:
            async with lock_for(args, kwargs):
                return _body.finished(await body(*args, **kwargs))

        return cast(F, wraps(body)(run_async if _body.is_async(body) else run))

    def _keys(self) -> list[_deadlock.Key]:
        return [self._connection.key(part.key) for part in self._parts]

    def _acquire(self, slot: Slot, *, is_blocking: bool) -> Call:
        return self._connection.client().acquire(self._wanted, slot, self._deadlock_message(is_blocking=is_blocking))

    def _deadlock_message(self, *, is_blocking: bool) -> str | None:
        if any(part.wait_at_most is not None for part in self._parts):
            return None
        keys = self._keys()
        blocked = [
            _deadlock.is_blocked(key, is_blocking=is_blocking, shared=part.shared, permits=part.permits)
            for key, part in zip(keys, self._parts, strict=True)
        ]
        must_wait = any(blocked) if self._needs_all_parts else all(blocked)
        return _deadlock.message(keys[blocked.index(True)]) if must_wait else None

    def _fill(self, block: Block, *, is_blocking: bool) -> Call:
        return self._acquire(block.slot, is_blocking=is_blocking)

    def _target(self, slot: Slot, result: Json) -> H:
        return self._held_type(slot.held())

    def __reduce__(self) -> tuple[type[Self], tuple[object, ...]]:
        return type(self), (self._connection, self._parts)

    def __repr__(self) -> str:
        return f"<dlocks.{type(self).__name__} {', '.join(repr(part.key) for part in self._parts)}>"


class Lock(Acquirable[Held, LockGuard]):
    """A key and its settings, from `Locks.lock`. Threads, tasks and processes can share it. It is not reentrant.

    `with` and `async with` wait for the lock, and release it at the end. If the lock was lost in between, they raise
    `LeaseLost`. `async with` also cancels its body immediately. In an async generator that yields inside the block,
    that cancels the consumer, so use `acquire_async` there.

    If `async with` is cancelled or raises while one of its calls of `asyncio.to_thread` still runs, `held` turns
    invalid, but the lock stays until that call or the lease ends. The package can't see other threads, such as those
    of `run_in_executor`, so take the lock inside their functions.

    If a block raises after a loss, its own exception continues, with a note about the loss. `sys.exit(0)` becomes
    `LeaseLost`, so that the process does not report a success. If only the release fails, a warning is logged.

    A thread or task gets `Deadlock` if it would wait indefinitely for a lock that its own open block holds. So does
    a blocking wait on an event loop, if another task of that loop is in such a block. A guard outside a block does not
    count, because another thread may release it.

    An `ExitStack` ends its own block, on any thread, and keeps the lock until it is closed. Calling `__exit__` by hand
    ends the latest block of this thread or task, or else the only block. Prefer a guard for that.

    A lock can also decorate a function, with a key such as `"orders/{order_id}"`.
    """

    _held_type = Held
    _guard_type = LockGuard

    def _combine(self, parts: list[LockSettings]) -> Target:
        return Target.one(parts[0])


class AllLocks(Acquirable[AllHeld, AllGuard]):
    """Several locks that are acquired together, from `Locks.all`. Use it like a `Lock`."""

    _held_type = AllHeld
    _guard_type = AllGuard

    def _combine(self, parts: list[LockSettings]) -> Target:
        return Target.all(parts)


class AnyLock(Acquirable[Held, LockGuard]):
    """The first free one of several locks, from `Locks.any`. Use it like a `Lock`."""

    _held_type = Held
    _guard_type = LockGuard
    _needs_all_parts = False

    def _combine(self, parts: list[LockSettings]) -> Target:
        return Target.any(parts)
