"""What a store reports about locks, jobs and leaders. A field is `None` if the store does not keep it."""

from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, Literal, TypeAlias

Json: TypeAlias = Any
Mode: TypeAlias = Literal["exclusive", "shared", "permit"]


@dataclass(frozen=True)
class HolderInfo:
    """A holder of a lock. `Locks.break_lock` takes its `id`."""

    id: str
    label: str | None
    mode: Mode | None
    token: int | None
    remaining: timedelta | None
    since: datetime | None


@dataclass(frozen=True)
class WaiterInfo:
    """A client that waits for a lock."""

    id: str
    label: str | None
    mode: Mode | None
    since: datetime | None


@dataclass(frozen=True)
class LockInfo:
    """Who holds a lock, and who waits for it."""

    key: str
    holders: tuple[HolderInfo, ...]
    waiters: tuple[WaiterInfo, ...] | None
    last_token: int | None

    @property
    def is_held(self) -> bool:
        """Whether the lock has a holder."""
        return bool(self.holders)


@dataclass(frozen=True)
class JobRun:
    """One run of a job. `id` is its `once_for`, and `period` its scheduled time or the start of its `once_per`."""

    label: str
    token: int
    id: str | None
    period: datetime | None
    started: datetime | None
    duration: timedelta | None
    state: Literal["running", "succeeded", "failed", "cancelled", "never_ended"]
    detail: str | None


@dataclass(frozen=True)
class JobPause:
    """The pause of a job. `by` is the label of the client that has paused it."""

    since: datetime
    until: datetime | None
    reason: str | None
    by: str


@dataclass(frozen=True)
class JobHistory:
    """The last runs of a job, newest first.

    `next_at` is its next scheduled time, and `missed_at` a scheduled time at which nobody has started it. Both omit
    scheduled times that fall within a pause.
    """

    key: str
    runs: tuple[JobRun, ...]
    last_success: JobRun | None
    overdue_at: datetime | None
    next_at: datetime | None = None
    missed_at: datetime | None = None
    pause: JobPause | None = None


@dataclass(frozen=True)
class Leader:
    """The current leader of an election."""

    address: str
    token: int | None
    holder: str


def _time(text: str | None) -> datetime | None:
    return None if text is None else datetime.fromisoformat(text)


def _duration(millis: int | None) -> timedelta | None:
    try:
        return None if millis is None else timedelta(milliseconds=millis)
    except OverflowError:
        return timedelta.max


def _mode(mode: Mode | dict[str, Json] | None) -> Mode | None:
    return "permit" if isinstance(mode, dict) else mode


def _holder(data: Json) -> HolderInfo:
    remaining = _duration(data["remaining_ms"])
    return HolderInfo(data["id"], data["label"], _mode(data["mode"]), data["token"], remaining, _time(data["since"]))


def _waiter(data: Json) -> WaiterInfo:
    return WaiterInfo(data["id"], data["label"], _mode(data["mode"]), _time(data["since"]))


def lock_info(data: Json) -> LockInfo:
    waiters = None if data["waiters"] is None else tuple(map(_waiter, data["waiters"]))
    return LockInfo(data["key"], tuple(map(_holder, data["holders"])), waiters, data["last_token"])


def job_run(data: Json) -> JobRun:
    return JobRun(
        label=data["label"],
        token=data["token"],
        id=data["id"],
        period=_time(data["period"]),
        started=_time(data["started"]),
        duration=_duration(data["duration_ms"]),
        state=data["state"],
        detail=data["detail"],
    )


def _pause(data: Json) -> JobPause:
    return JobPause(datetime.fromisoformat(data["since"]), _time(data["until"]), data["reason"], data["by"])


def job_history(data: Json) -> JobHistory:
    return JobHistory(
        key=data["key"],
        runs=tuple(map(job_run, data["runs"])),
        last_success=job_run(data["last_success"]) if data["last_success"] else None,
        overdue_at=_time(data["overdue_at"]),
        next_at=_time(data["next_at"]),
        missed_at=_time(data["missed_at"]),
        pause=_pause(data["pause"]) if data["pause"] else None,
    )


def leader(data: Json) -> Leader | None:
    return Leader(data["address"], data["token"], data["holder"]) if data else None
