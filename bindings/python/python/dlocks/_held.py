"""Shows whether locks are still held."""

from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime, timedelta, timezone
from functools import cached_property
from typing import NoReturn, cast
from zoneinfo import ZoneInfo

from . import _native
from ._arguments import Duration, duration, optional
from ._errors import LostCause
from ._waiting import wait, wait_async


class Validity:
    """What `Held` and `AllHeld` have in common."""

    def __init__(self, held: _native.Held) -> None:
        self._held = held

    @property
    def is_valid(self) -> bool:
        """Whether the lock is still held. A lost lock never becomes valid again.

        This sends no request. So if somebody breaks or deletes the lock, it can stay true until the next renewal.
        """
        return self._held.lost_cause() is None

    @property
    def lost_cause(self) -> LostCause | None:
        """Why the lock is no longer held."""
        return self._held.lost_cause()

    def check(self) -> None:
        """Raises `LeaseLost` if the lock is no longer held. This sends no request."""
        self._held.check()

    def lost(self, wait_at_most: Duration | None = None) -> LostCause | None:
        """Waits until the lock is lost or released, and returns the cause. Returns `None` after a timeout."""
        return cast(LostCause | None, wait(self._lost(wait_at_most)))

    async def lost_async(self, wait_at_most: Duration | None = None) -> LostCause | None:
        """Like `lost`, for asyncio."""
        return cast(LostCause | None, await wait_async(self._lost(wait_at_most)))

    def _lost(self, wait_at_most: Duration | None) -> _native.Call:
        return self._held.lost(optional(duration, "wait_at_most", wait_at_most))

    def extend_max_hold(self, limit: Duration) -> None:
        """Moves the end of `max_hold` to `limit` from now, but never to an earlier time.

        Call it whenever the work makes progress, and the lock is lost only if the work gets stuck. A lock without
        `max_hold` stays without a limit.

        Raises:
            LeaseLost: The lock was lost. A lost lock stays lost.
        """
        self._held.extend_max_hold(duration("limit", limit))

    def cancel_at_least(self) -> None:
        """Makes the release free the lock immediately, despite `at_least`."""
        self._held.cancel_at_least()

    def __reduce__(self) -> NoReturn:
        raise TypeError("a held lock can't be copied or pickled; pass its token, or a ticket from into_ticket()")


class Held(Validity):
    """A lock that was acquired. Other threads and tasks can use this object to watch the lock."""

    _job: _native.JobSettings | None = None

    @property
    def token(self) -> int:
        """The fencing token, which is larger than those of all earlier holders."""
        return self._held.token()

    @property
    def fence_floor(self) -> int | None:
        """What the holder of a shared lock or a permit sends to a resource instead of its token."""
        return self._held.fence_floor()

    @property
    def name(self) -> str:
        """The key without the client's prefix."""
        return self._held.name()

    @property
    def key(self) -> str:
        """The key in the store, with the client's prefix."""
        return self._held.key()

    @property
    def remaining(self) -> timedelta:
        """How long the lock stays valid without another renewal."""
        return self._held.remaining()

    @property
    def scheduled_at(self) -> datetime | None:
        """This run's scheduled time in the job's time zone, even if the run is late. Needs `schedule` or `once_per`."""
        time = self._held.scheduled_at()
        zone = self._job.zone_at(time) if self._job and time else None
        return _in_zone(time, *zone) if time and zone else time and time.astimezone()

    @property
    def is_stopping(self) -> bool:
        """Whether spawned work should end: its job is being stopped, its candidate resigns, or the lock has ended.

        Once a job's work has got `True` here or from `stopping`, its run counts as interrupted even if it returns, and
        another replica takes over immediately. So ask before each step, and not after the last one.
        """
        return self._held.see_stop() or not self.is_valid

    def stopping(self, wait_at_most: Duration | None = None) -> bool:
        """Waits until `is_stopping`, or until the timeout expires, and returns `is_stopping`."""
        return bool(wait(self._held.stopping(optional(duration, "wait_at_most", wait_at_most))))

    async def stopping_async(self, wait_at_most: Duration | None = None) -> bool:
        """Like `stopping`, for asyncio."""
        return bool(await wait_async(self._held.stopping(optional(duration, "wait_at_most", wait_at_most))))

    @property
    def is_resigning(self) -> bool:
        """Whether a leader's work should finish its batch and return: the candidate resigns, or the lock has ended."""
        return self._held.is_resigning() or not self.is_valid

    def resigning(self, wait_at_most: Duration | None = None) -> bool:
        """Waits until `is_resigning`, or until the timeout expires, and returns `is_resigning`."""
        return bool(wait(self._held.resigning(optional(duration, "wait_at_most", wait_at_most))))

    async def resigning_async(self, wait_at_most: Duration | None = None) -> bool:
        """Like `resigning`, for asyncio."""
        return bool(await wait_async(self._held.resigning(optional(duration, "wait_at_most", wait_at_most))))

    def __repr__(self) -> str:
        return f"<dlocks.{type(self).__name__} {self.name!r} token={self.token} {self.lost_cause or 'valid'}>"


def _in_zone(time: datetime, offset_seconds: int, name: str | None) -> datetime:
    """The library's offset counts, because Python may lack the zone, as in a slim image, or have older rules for it."""
    offset = timedelta(seconds=offset_seconds)
    with suppress(LookupError, OSError, ValueError):
        if name and (local := time.astimezone(ZoneInfo(name))).utcoffset() == offset:
            return local
    return time.astimezone(timezone(offset))


class AllHeld(Validity):
    """Several locks, which count as lost if one is. `held[key]` is one of them, and iteration yields the keys."""

    @cached_property
    def _parts(self) -> dict[str, Held]:
        return {part.name(): Held(part) for part in self._held.parts()}

    def __getitem__(self, key: str) -> Held:
        return self._parts[key]

    def __iter__(self) -> Iterator[str]:
        return iter(self._parts)

    def __repr__(self) -> str:
        return f"<dlocks.{type(self).__name__} {list(self)!r} {self.lost_cause or 'valid'}>"
