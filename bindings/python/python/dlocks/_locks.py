"""The client of one store."""

import builtins
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from functools import partial
from typing import Self

from . import _guard
from ._arguments import Duration, duration, flag, optional, positive_duration, text, wrong_type
from ._arguments import count as checked_count
from ._connection import Connection
from ._election import Election
from ._errors import Error
from ._guard import LockGuard
from ._info import LockInfo, lock_info
from ._job import Job, Waiting
from ._lock import AllLocks, AnyLock, Lock, Settings
from ._log import logger
from ._native import JobSettings, LockSettings, ShardSettings
from ._shards import Shards
from ._waiting import wait, wait_async


def connect(
    url: str,
    *,
    prefix: str | None = None,
    ttl: Duration | None = None,
    op_timeout: Duration | None = None,
    label: str | None = None,
    in_flight: int | None = None,
) -> "Locks":
    """Checks the settings and returns a client. Each process connects at its first use, so this is safe at import time.

    Args:
        url: The store, such as `redis://host:6379` or `local:/var/lib/app/locks.db`.
        prefix: Keeps this client's keys apart from those with another prefix.
        ttl: The TTL of locks that set none. The default is 30 seconds.
        op_timeout: The timeout of each request. The default is 5 seconds.
        label: What `inspect` shows for this client. The default shows the host, the process and the script.
        in_flight: A fixed number of requests in flight, up to 10,000. By default, the client adapts it to the store.
    """
    connection = Connection(
        text("url", url),
        optional(text, "prefix", prefix),
        optional(duration, "ttl", ttl),
        optional(duration, "op_timeout", op_timeout),
        optional(text, "label", label),
        optional(partial(checked_count, most=10_000), "in_flight", in_flight),
    )
    for warning in connection.config.warnings():
        logger.warning("%s", warning)
    return Locks(connection)


class Locks:
    """A client, from `connect`. Threads, event loops and forked processes can share it.

    A pickled client contains its URL, including any password.
    """

    def __init__(self, connection: Connection) -> None:
        if not isinstance(connection, Connection):
            raise TypeError("create a client with dlocks.connect(url)")
        self._connection = connection

    def lock(
        self,
        key: str,
        *,
        ttl: Duration | None = None,
        wait_at_most: Duration | None = None,
        shared: bool = False,
        permits: int | None = None,
        max_hold: Duration | None = None,
        at_least: Duration | None = None,
        margin: Duration | None = None,
        label: str | None = None,
    ) -> Lock:
        """Returns a lock for `with`, `async with`, `acquire` or a decorator. Times are seconds or a `timedelta`.

        Args:
            key: 1 to 255 bytes of UTF-8 without control characters. Hash any text that may not fit.
            ttl: How long others wait after the holder has crashed. The client renews the lock while it is held, even if
                the holder hangs. To limit the hold, as redis-py's `timeout` does, use `max_hold`.
            wait_at_most: Raises `TimedOut` after this time. Zero means one attempt. By default, there is no timeout.
            shared: Lets many callers hold the lock, but never together with an exclusive holder.
            permits: Lets this many callers hold the lock. If callers pass different limits, the smallest applies.
            max_hold: The lock is lost after this time, even if the interpreter hangs, and the client no longer renews
                it. Others can get it at its release, or after one TTL at the latest, so also set a short `ttl`. The
                holder can move the limit with `extend_max_hold`.
            at_least: The store keeps the lock for this long after it was acquired, unless the block raises.
                If the lock is lost, for example by overrunning `max_hold`, it is free as soon as the block ends.
            margin: Treats the lock as lost this long before its lease ends, so that the holder has time to stop.
                It can be at most a third of the TTL.
            label: What `inspect` shows for the holder.
        """
        settings = Settings(
            text("key", key),
            optional(duration, "ttl", ttl),
            optional(duration, "wait_at_most", wait_at_most),
            flag("shared", shared),
            optional(checked_count, "permits", permits),
            optional(positive_duration, "max_hold", max_hold),
            optional(duration, "at_least", at_least),
            optional(duration, "margin", margin),
            optional(text, "label", label),
        )
        if shared and permits:
            raise ValueError("shared and permits exclude each other; use one of them")
        if settings.margin:
            self._connection.config.check_margin(LockSettings(*settings))
        return Lock(self._connection, [settings])

    def all(
        self,
        keys: Iterable[str | Lock],
        *,
        ttl: Duration | None = None,
        wait_at_most: Duration | None = None,
        max_hold: Duration | None = None,
    ) -> AllLocks:
        """Returns a lock on all of `keys`. Two callers can't deadlock, whatever the order of their keys."""
        return AllLocks(self._connection, self._each(keys, ttl=ttl, wait_at_most=wait_at_most, max_hold=max_hold))

    def any(
        self,
        keys: Iterable[str | Lock],
        *,
        ttl: Duration | None = None,
        wait_at_most: Duration | None = None,
        max_hold: Duration | None = None,
    ) -> AnyLock:
        """Returns a lock on the first free one of `keys`. `held.name` says which one it is."""
        parts = self._each(keys, ttl=ttl, wait_at_most=wait_at_most, max_hold=max_hold)
        if not parts:
            raise ValueError("keys is empty; name at least one lock")
        return AnyLock(self._connection, parts)

    def job(
        self,
        key: str | Lock,
        *,
        schedule: Duration | str | None = None,
        once_per: Duration | str | None = None,
        time_zone: str | None = None,
        once_for: str | None = None,
        attempts: int | None = None,
        wait: bool | None = None,
        wait_at_most: Duration | None = None,
        force: bool = False,
        ttl: Duration | None = None,
        max_hold: Duration | None = None,
        max_hold_from_history: bool = False,
    ) -> Job:
        """Returns a job, which runs in one place at a time, and whose runs the store remembers.

        Args:
            key: The job's lock.
            schedule: The times at which `spawn` runs the job: a cron expression such as `"0 3 * * *"`, or a period as
                for `once_per`, to run at its start. A new job waits for its first scheduled time. A call of `run`
                belongs to the most recent scheduled time.
            once_per: The job succeeds once per `"hour"`, `"day"`, `"week"`, `"month"`, or period of this length. With a
                cron expression, a period lasts from one scheduled time to the next. A new job runs immediately.
            time_zone: The zone of the calendar or schedule, such as `"Europe/Berlin"`. The default is the local zone.
            once_for: The job succeeds once for this id. It remembers each success until you forget it.
            attempts: The maximum number of attempts per period or id, across all machines. Later calls raise
                `OutOfAttempts`. Every start counts. By default, only `spawn` has a limit, and counts only failures.
            wait: Waits for a run elsewhere, instead of skipping the job. By default, only a decorated function with an
                id or a period waits, as `Job.__call__` describes.
            wait_at_most: Like `wait`, but raises `TimedOut` after this time.
            force: Runs the job even if it is done.
            ttl: As for `lock`.
            max_hold: As for `lock`.
            max_hold_from_history: Derives `max_hold` from the durations of earlier runs.
        """
        if schedule is not None and (once_per is not None or once_for is not None):
            raise ValueError("schedule excludes once_per and once_for; use one of them")
        has_times = schedule is not None or once_per is not None
        if time_zone is not None and not has_times:
            raise ValueError("time_zone needs once_per or schedule; add a period such as 'day'")
        if attempts is not None and not has_times and once_for is None:
            raise ValueError("attempts needs once_per, once_for or schedule; add a period such as 'day'")
        lock = self._settings("key", key, ttl=ttl, wait_at_most=wait_at_most, max_hold=max_hold)
        settings = JobSettings(
            LockSettings(*lock),
            optional(_period, "schedule", schedule),
            optional(_period, "once_per", once_per),
            optional(text, "time_zone", time_zone),
            optional(text, "once_for", once_for),
            optional(checked_count, "attempts", attempts),
            optional(flag, "wait", wait) or False,
            flag("force", force),
            flag("max_hold_from_history", max_hold_from_history),
        )
        # Even without `wait`, a call waits behind a run for another id.
        may_wait_for_ever = (wait or once_for is not None) and lock.wait_at_most is None
        # After a wait, a forced call would repeat the work.
        is_wait_open = wait is None and lock.wait_at_most is None and not force
        waiting = Waiting(may_wait_for_ever, decorator_takes_over=is_wait_open and (has_times or once_for is not None))
        return Job(self._connection, lock.key, settings, once_for=once_for, waiting=waiting)

    def election(
        self, key: str, *, ttl: Duration | None = None, margin: Duration | None = None, max_hold: Duration | None = None
    ) -> Election:
        """Returns the election whose leader holds the lock `key`. The settings are those of `lock`."""
        return Election(self._connection, self.lock(key, ttl=ttl, margin=margin, max_hold=max_hold)._parts[0])

    def shards(
        self,
        key: str,
        count: int,
        *,
        ttl: Duration | None = None,
        margin: Duration | None = None,
        max_hold: Duration | None = None,
        move_within: Duration | None = None,
    ) -> Shards:
        """Returns `count` shards, numbered from 0, which the living replicas share evenly. Each has one owner.

        Replicas may disagree about `count`. But if you map your own keys to shards, as with `hash % count`, stop all
        replicas before you change that mapping.

        Args:
            key: The name of the shards. Their locks have keys below it.
            count: The number of shards, from 1 to 4,096.
            ttl: How long the other replicas wait after one has crashed.
            margin: As for `lock`.
            max_hold: A shard's work counts as failed after this time, unless it returns or calls `extend_max_hold`.
            move_within: How long the work may take to finish its batch when its shard moves to another replica. After
                that, it loses the lock. The default is 30 seconds.
        """
        settings = ShardSettings(
            LockSettings(*self.lock(key, ttl=ttl, margin=margin, max_hold=max_hold)._parts[0]),
            checked_count("count", count, most=ShardSettings.MAX_COUNT),
            optional(duration, "move_within", move_within),
        )
        self._connection.config.check_shards(settings, "")
        return Shards(self._connection, key, settings)

    def _each(self, keys: Iterable[str | Lock], **times: Duration | None) -> builtins.list[Settings]:
        if isinstance(keys, (str, bytes)) or not isinstance(keys, Iterable):
            raise wrong_type("keys", "a list of keys or locks", keys)
        return [self._settings("each of keys", key, **times) for key in keys]

    def _settings(self, name: str, key: str | Lock, **times: Duration | None) -> Settings:
        lock = key if isinstance(key, Lock) else self.lock(text(name, key))
        if lock._connection is not self._connection:
            raise ValueError(f"{name} must be a lock of this client")
        given = {setting: time for setting, time in times.items() if time is not None}
        return self.lock(**{**lock._parts[0]._asdict(), **given})._parts[0]

    def adopt(self, ticket: str) -> LockGuard:
        """Takes over the lock of a ticket, with a new token. Raises `LeaseLost` if it has expired or was used."""
        fill = partial(self._connection.client().adopt, text("ticket", ticket))
        return _guard.acquire(self._connection, fill, LockGuard, is_irreversible=True)

    async def adopt_async(self, ticket: str) -> LockGuard:
        """Like `adopt`, for asyncio."""
        fill = partial(self._connection.client().adopt, text("ticket", ticket))
        return await _guard.acquire_async(self._connection, fill, LockGuard)

    def renew_ticket(self, ticket: str, time: Duration) -> None:
        """Sets a ticket to expire `time` from now."""
        wait(self._connection.client().renew_ticket(text("ticket", ticket), positive_duration("time", time)))

    async def renew_ticket_async(self, ticket: str, time: Duration) -> None:
        """Like `renew_ticket`, for asyncio."""
        await wait_async(
            self._connection.client().renew_ticket(text("ticket", ticket), positive_duration("time", time))
        )

    def inspect(self, key: str) -> LockInfo:
        """Returns who holds a lock, and who waits for it."""
        return lock_info(wait(self._connection.client().inspect(text("key", key))))

    async def inspect_async(self, key: str) -> LockInfo:
        """Like `inspect`, for asyncio."""
        return lock_info(await wait_async(self._connection.client().inspect(text("key", key))))

    def list(self, prefix: str = "") -> builtins.list[LockInfo]:
        """Returns the locks under `prefix` that have a holder or a waiter, in any order."""
        return [lock_info(info) for info in wait(self._connection.client().list(text("prefix", prefix)))]

    async def list_async(self, prefix: str = "") -> builtins.list[LockInfo]:
        """Like `list`, for asyncio."""
        return [lock_info(info) for info in await wait_async(self._connection.client().list(text("prefix", prefix)))]

    def break_lock(self, key: str, holder: str) -> bool:
        """Takes the lock from the holder with this id, and returns whether there was one.

        The holder may continue its work until its next renewal.
        """
        return bool(wait(self._connection.client().break_lock(text("key", key), text("holder", holder))))

    async def break_lock_async(self, key: str, holder: str) -> bool:
        """Like `break_lock`, for asyncio."""
        return bool(await wait_async(self._connection.client().break_lock(text("key", key), text("holder", holder))))

    def close(self) -> None:
        """Releases all guards, and makes waiting and later calls raise `Closed`.

        A `with` block or a job that is still running keeps its lock until it ends. Spawned jobs start no further
        run, and candidates and shards resign.
        """
        self._connection.is_closed = True
        self._connection.close()

    async def close_async(self) -> None:
        """Like `close`, for asyncio."""
        self._connection.is_closed = True
        await self._connection.close_async()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        with _logging_failure():
            self.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        with _logging_failure():
            await self.close_async()

    def __repr__(self) -> str:
        return f"<dlocks.Locks {self._connection.config.shown_url()}>"


@contextmanager
def _logging_failure() -> Iterator[None]:
    try:
        yield
    except Error as failure:
        logger.warning("the client is closed, but its locks may stay held until they expire: %s", failure)


def _period(name: str, value: object) -> str:
    return text(name, value) if isinstance(value, str) else f"{duration(name, value) // timedelta(milliseconds=1)}ms"
