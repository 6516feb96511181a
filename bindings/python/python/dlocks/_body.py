"""Checks the functions that run under a lock, and what they return."""

import asyncio
import concurrent.futures
import functools
import inspect
import sys
from collections.abc import Callable
from typing import TypeVar

from ._arguments import wrong_type

T = TypeVar("T")


def check(body: object) -> None:
    if not callable(body):
        raise wrong_type("body", "a function", body)


def _called(body: object) -> list[object]:
    """Returns `body`, and the method that a call of it runs."""
    inner = body
    while isinstance(inner, functools.partial):
        inner = inner.func
    return [body, type(inner).__call__]


def is_async(body: object) -> bool:
    return any(map(inspect.iscoroutinefunction, _called(body)))


def is_generator(body: object) -> bool:
    return any(inspect.isgeneratorfunction(one) or inspect.isasyncgenfunction(one) for one in _called(body))


def signature(body: Callable[..., object], *, follow_wrapped: bool = True) -> inspect.Signature:
    """Like `inspect.signature`, but an annotation may name a type that is imported only for the type checker."""
    if sys.version_info >= (3, 14):
        from annotationlib import Format

        return inspect.signature(body, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF)
    return inspect.signature(body, follow_wrapped=follow_wrapped)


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
