"""Checks the functions that run under a lock, and what they return."""

import asyncio
import concurrent.futures
import inspect
from typing import TypeVar

from ._arguments import wrong_type

T = TypeVar("T")


def check(body: object) -> None:
    if not callable(body):
        raise wrong_type("body", "a function", body)


def finished(value: T) -> T:
    """Refuses a value whose code would run after the release, and stops that code if it can.

    It refuses only what is certain, because a refused job runs again. An ORM's saved record can be awaitable too.
    """
    if inspect.iscoroutine(value):
        value.close()
        remedy = "await it in an async function, and use that function instead"
    elif inspect.isgenerator(value) or inspect.isasyncgen(value):
        remedy = "return a list"
    elif asyncio.isfuture(value) or isinstance(value, concurrent.futures.Future):
        if value.done() and not value.cancelled() and value.exception() is None:
            return value
        value.cancel()
        remedy = "wait for its result"
    else:
        return value
    raise TypeError(f"body returned a {type(value).__name__} object, whose work is not done; {remedy}")
