"""Closes Django's database connections after spawned work, as Django does after a request.

Django would otherwise keep a broken connection for ever, and those of an ended thread until a garbage collection.
"""

import sys
from typing import Any

from ._log import logger


def _connections() -> Any:  # noqa: ANN401
    """Returns Django's connections, or `None` unless the program uses them."""
    settings = getattr(sys.modules.get("django.conf"), "settings", None)
    is_set_up = settings is not None and settings.configured
    return getattr(sys.modules.get("django.db"), "connections", None) if is_set_up else None


def close_connections() -> None:
    """Closes the connections of this thread."""
    if (connections := _connections()) is None:
        return
    try:
        for connection in connections.all(initialized_only=True):
            # Async work shares its thread, for example with the transaction of a test.
            if not connection.in_atomic_block:
                connection.close()
    except Exception:
        logger.warning("could not close Django's database connections after spawned work", exc_info=True)


async def close_connections_async() -> None:
    """Closes the connections of the thread on which Django runs the queries of async code."""
    if _connections() is not None and (asgiref := sys.modules.get("asgiref.sync")):
        try:
            await asgiref.sync_to_async(close_connections)()
        except RuntimeError:
            logger.warning("could not reach the thread of Django's database connections", exc_info=True)
