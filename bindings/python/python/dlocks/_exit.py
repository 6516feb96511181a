"""Decides whether work that ends with `sys.exit(0)` has finished, as a click command does, or has quit early."""

import asyncio
import functools
import importlib
import os
import signal
import sys
import traceback
from collections.abc import Iterator
from types import FrameType

from ._block import looks_successful
from ._waiting import is_exiting

# The functions from which argparse, optparse, click, typer and docopt exit before the work has begun.
_PARSERS = {"parse_args", "parse_known_args", "parse_intermixed_args", "docopt", "_main_shell_completion"}
_QUESTIONS = {"-h", "-?", "-V", "--help", "--usage", "--version"}

_has_had_handler = False


@functools.cache
def watch_handlers() -> None:
    """Notes from now on whether the program sets a signal handler. This installs no handler.

    A handler may only set a flag, and be gone before the work exits, as those of an event loop are. Python keeps no
    trace of that, so this wraps the function through which `signal.signal` sets each handler.
    """
    native = importlib.import_module("_signal")
    set_handler = native.signal

    @functools.wraps(set_handler)
    def set_and_note(number: int, handler: object, /) -> object:
        global _has_had_handler
        previous = set_handler(number, handler)
        _has_had_handler |= _is_programs_own(handler) or _is_programs_own(previous)
        return previous

    vars(native)["signal"] = set_and_note


def _is_programs_own(handler: object) -> bool:
    """Python's handler of Ctrl-C and that of `asyncio.run` cause an exception. `None` is a handler in C."""
    is_of_asyncio = isinstance(getattr(getattr(handler, "func", None), "__self__", None), asyncio.Runner)
    return handler is None or (callable(handler) and handler is not signal.default_int_handler and not is_of_asyncio)


def _chain(error: BaseException | None) -> Iterator[BaseException]:
    seen = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        error = error.__context__


def _is_parsing(frame: FrameType) -> bool:
    name = frame.f_code.co_name
    package = str(frame.f_globals.get("__name__")).partition(".")[0]
    # click may exit after its parser has ended. It has a context only if the arguments have asked for work.
    is_click_without_work = (package, name) in (("click", "main"), ("typer", "_main")) and "ctx" not in frame.f_locals
    return name in _PARSERS or is_click_without_work


def is_of_parser(error: SystemExit) -> bool:
    """Whether a parser of arguments has exited before the work began."""
    return any(_is_parsing(frame) for one in _chain(error) for frame, _ in traceback.walk_tb(one.__traceback__))


def is_of_help(error: SystemExit) -> bool:
    """Whether the program has only answered `--help`, `--version` or the like."""
    if is_of_parser(error):
        return True
    # A program may look at its arguments itself. But `-h db` and `--version 42` are settings.
    arguments = sys.argv[1:]
    pairs = zip(arguments, [*arguments[1:], "-"], strict=False)
    return "--help" in arguments or any(word in _QUESTIONS and after.startswith("-") for word, after in pairs)


def _has_had_gevent_loop() -> bool:
    """A loop of gevent can handle signals without the module `signal`. Importing gevent starts no loop."""
    hub_type = getattr(sys.modules.get("gevent.hub"), "Hub", None)
    return hub_type is not None and getattr(hub_type, "_hub_counter", None) != 0


def may_follow_signal(error: SystemExit) -> bool:
    """Whether a signal may have caused the exit."""
    if _has_had_handler or _has_had_gevent_loop():
        return True
    if any(_is_programs_own(signal.getsignal(number)) for number in signal.valid_signals()):
        return True
    return _is_task_cancelled() or any(
        isinstance(one, (KeyboardInterrupt, asyncio.CancelledError)) for one in _chain(error)
    )


def _is_task_cancelled() -> bool:
    try:
        task = asyncio.current_task()
    except RuntimeError:
        return False
    return bool(task and task.cancelling())


def is_success(error: SystemExit) -> bool:
    """Whether this is the exit of work that has finished."""
    return looks_successful(error) and not (is_exiting() or is_of_help(error) or may_follow_signal(error))


class OwnExit:
    """Holds back the exit of finished work, so that the run is recorded as a success. The caller then raises it."""

    def __init__(self) -> None:
        self._process = os.getpid()
        self.error: SystemExit | None = None

    def __enter__(self) -> None:
        pass

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> bool:
        if isinstance(error, SystemExit) and os.getpid() == self._process and is_success(error):
            self.error = error
        return self.error is not None
