"""Checks the types of arguments. A message never shows a value, which could be a secret."""

from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import TypeAlias, TypeVar

Duration: TypeAlias = float | timedelta
T = TypeVar("T")

_MAX_COUNT = 2**32 - 1


def wrong_type(name: str, expected: str, value: object) -> TypeError:
    return TypeError(f"{name} must be {expected}, not {type(value).__name__}")


def optional(check: Callable[[str, object], T], name: str, value: object) -> T | None:
    return None if value is None else check(name, value)


def text(name: str, value: object) -> str:
    if not isinstance(value, str):
        raise wrong_type(name, "a str", value)
    if not value.isascii() and any("\ud800" <= character <= "\udfff" for character in value):
        raise ValueError(f"{name} contains a surrogate; use valid Unicode")
    return value


def flag(name: str, value: object) -> bool:
    if not isinstance(value, bool):
        raise wrong_type(name, "a bool", value)
    return value


def count(name: str, value: object, most: int = _MAX_COUNT) -> int:
    if isinstance(value, bool) or not isinstance(value, int):
        raise wrong_type(name, "an int", value)
    if not 1 <= value <= most:
        raise ValueError(f"{name} must be from 1 to {most}")
    return value


def duration(name: str, value: object) -> timedelta:
    if isinstance(value, bool) or not isinstance(value, (int, float, timedelta)):
        raise wrong_type(name, "a number of seconds or a timedelta", value)
    try:
        time = value if isinstance(value, timedelta) else timedelta(seconds=value)
    except (OverflowError, ValueError):
        raise ValueError(f"{name} must be a finite number of seconds that fits into a timedelta") from None
    if time.days < 0:
        raise ValueError(f"{name} must not be negative")
    return time


def moment(name: str, value: object) -> datetime:
    if not isinstance(value, datetime):
        raise wrong_type(name, "a datetime", value)
    if value.utcoffset() is None:
        raise ValueError(f"{name} has no time zone; add one, as in datetime.now(UTC)")
    if not datetime.fromtimestamp(0, UTC) <= value <= datetime.max.replace(tzinfo=UTC):
        raise ValueError(f"{name} must be in the years 1970 to 9999")
    return value.astimezone(UTC)


def positive_duration(name: str, value: object) -> timedelta:
    if time := duration(name, value):
        return time
    raise ValueError(f"{name} must be longer than 0 seconds")
