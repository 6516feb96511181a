"""A web application for uWSGI, whose worker leads an election."""

import atexit
import logging
import os
import sys

import dlocks

# Each lock that is left to expire outlasts the test.
locks = dlocks.connect(os.environ["DLOCK_URL"], ttl=3600)
kept = {}

if "MASTER_LOCKS" in os.environ:
    with locks.lock("master"):
        pass


@atexit.register
def lock_at_exit():
    if kept:
        kept.pop("dropped")
        with locks.lock("exit"):
            print("locked at exit", file=sys.stderr, flush=True)


def application(_environment, respond):
    # A log record makes `threading` list the thread.
    logging.warning("a request")
    with locks.lock("request"):
        if not kept:
            kept["guard"] = locks.lock("guard").acquire()
            kept["dropped"] = locks.election("dropped").spawn("here")
            kept["leader"] = locks.election("leader").spawn("here")
            kept["dropped"].changed()
            kept["leader"].changed()
    respond("200 OK", [])
    return [b"leading"]
