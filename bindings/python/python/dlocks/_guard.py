"""Guards: locks that the program releases itself."""

from collections.abc import Callable
from typing import Self, TypeVar, cast

from ._arguments import Duration, positive_duration
from ._block import Block
from ._connection import Connection, stop_keeping
from ._context import Context
from ._deadlock import Key
from ._held import AllHeld, Held, Validity
from ._info import Json
from ._native import Call, Slot
from ._waiting import wait, wait_async

T = TypeVar("T")


def acquire(
    connection: Connection,
    fill: Callable[[Slot], Call],
    own: Callable[[Connection, Slot], T],
    *,
    is_irreversible: bool = False,
) -> T:
    """Fills a slot and passes it to its owner. If that is interrupted, no lock stays behind."""
    slot = Slot()
    try:
        wait(fill(slot), is_irreversible=is_irreversible)
        return own(connection, slot)
    except BaseException:
        slot.abandon()
        raise


async def acquire_async(
    connection: Connection, fill: Callable[[Slot], Call], own: Callable[[Connection, Slot], T]
) -> T:
    slot = Slot()
    try:
        await wait_async(fill(slot))
        return own(connection, slot)
    except BaseException:
        slot.abandon()
        raise


class Guard(Validity, Context[T]):
    """What all guards have in common."""

    def __init__(self, connection: Connection, slot: Slot) -> None:
        super().__init__(slot.held())
        self._connection = connection
        self._slot = slot
        self._was_taken = False
        connection.keep(slot, self)

    @classmethod
    def _if_filled(cls, connection: Connection, slot: Slot) -> Self | None:
        return cls(connection, slot) if slot.is_filled() else None

    def release(self) -> None:
        """Releases the lock. A second call does nothing.

        Raises:
            LeaseLost: The lock was lost before.
            Unavailable: The store did not respond. The client keeps trying in the background.
        """
        try:
            self._take_from_client()
            wait(self._slot.release())
        except BaseException:
            self._slot.abandon()
            raise

    async def release_async(self) -> None:
        """Like `release`, for asyncio. If the task is cancelled, the release continues in the background."""
        try:
            self._take_from_client()
            await wait_async(self._slot.release())
        except BaseException:
            self._slot.abandon()
            raise

    def _take_from_client(self) -> None:
        """Raises `LeaseLost` if `close` has released the lock."""
        is_first = not self._was_taken
        self._was_taken = True
        if not stop_keeping(self._slot) and is_first and self._connection.is_closed:
            self.check()

    def _keys(self) -> list[Key]:
        return [self._connection.key(part.name()) for part in self._held.parts()]

    def _fill(self, block: Block, *, is_blocking: bool) -> None:
        if not self._was_taken:
            # The block owns the slot before the client lets go. No signal handler can run between these two lines.
            self._was_taken = True
            block.slot = self._slot
            if stop_keeping(self._slot):
                return
        self.check()
        raise RuntimeError("this guard is already in a with block, which will release it; use only one block")

    def _target(self, slot: Slot, result: Json) -> T:
        self.check()
        return cast(T, self)


class LockGuard(Guard["LockGuard"], Held):
    """Holds a lock until `release`, or until the end of `with guard:`.

    If the guard is dropped before that, the client logs a warning, and keeps the lock until it is closed.
    """

    def into_ticket(self, time: Duration) -> str:
        """Lets the store keep the lock for `time`, and returns the ticket that `Locks.adopt` takes.

        The guard no longer holds the lock afterwards, even if the call fails. After a failure, the lock counts as lost,
        so `release` and the end of `with guard:` raise `LeaseLost`. `time` can be at most a day. If it is invalid,
        the guard keeps the lock.
        """
        return self._handed_over(wait(self._make_ticket(time)))

    async def into_ticket_async(self, time: Duration) -> str:
        """Like `into_ticket`, for asyncio."""
        return self._handed_over(await wait_async(self._make_ticket(time)))

    def _make_ticket(self, time: Duration) -> Call:
        return self._slot.make_ticket(positive_duration("time", time))

    def _handed_over(self, ticket: Json) -> str:
        self._was_taken = True
        stop_keeping(self._slot)
        return cast(str, ticket)


class AllGuard(Guard["AllGuard"], AllHeld):
    """Holds several locks until `release`, or until the end of `with guard:`."""


class Leadership(Guard["Leadership"], Held):
    """One term as the leader. It lasts until `release`, or until the end of `with term:`."""
