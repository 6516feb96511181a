import pickle
import re
import socket
from datetime import timedelta
from functools import partial

import pytest

import dlocks
from support import ROOT

TIMES = ["5", True, -1, float("nan"), float("inf"), 10**400, timedelta(seconds=-1)]
TEXTS = [b"k", 7, "\ud800"]
KEYS = [*TEXTS, None, "", "a\0", "k" * 256]
WRONG = {
    "connect": {
        "url": [*TEXTS, None, "", "nothing://here", "memory:?tll=3s"],
        "prefix": [*TEXTS, "a/b"],
        "ttl": [*TIMES, 0],
        "op_timeout": [*TIMES, 0, timedelta.max],
        "in_flight": [0, -1, 10_001, 1.5, True, "8"],
    },
    "lock": {
        "key": KEYS,
        "ttl": [*TIMES, 0, timedelta.max],
        "wait_at_most": TIMES,
        "max_hold": [*TIMES, 0],
        "at_least": TIMES,
        "margin": [*TIMES, 11, timedelta.max],
        "permits": [0, -1, 2**32, 1.5, True],
        "shared": ["no", None],
        "label": TEXTS,
    },
    "job": {
        "key": [*KEYS, "k" * 255, print],
        "once_per": [
            "fortnight",
            "61 * * * *",
            "0 0 30 2 *",
            "0 22 a.txt b.txt a.txt b.txt a.txt b.txt",
            0,
            -1,
            [],
            timedelta.max,
        ],
        "once_for": [*TEXTS, "", "i" * 1000],
        "time_zone": ["UTC"],
        "wait": [5],
        "attempts": [1],
    },
    "daily": {"time_zone": [*TEXTS, "Mars/Olympus"], "once_for": ["1"], "attempts": [0, -1, 1.5, True]},
    "scheduled": {"schedule": ["fortnight", "61 * * * *", 0, []], "once_per": ["day"], "once_for": ["1"]},
    "any": {"keys": ["abc", 7, [7], [], [dlocks.connect("memory:").lock("k")]]},
    "adopt": {"ticket": [*TEXTS, "", "dlock1.k"]},
    "inspect": {"key": KEYS},
}


@pytest.mark.parametrize(("function", "name"), [(function, name) for function in WRONG for name in WRONG[function]])
def test_wrong_argument_is_named(memory, function, name):
    call = {
        "connect": partial(dlocks.connect, url="memory:"),
        "lock": partial(memory.lock, key="k"),
        "job": partial(memory.job, key="k"),
        "daily": partial(memory.job, key="k", once_per="day"),
        "scheduled": partial(memory.job, key="k", schedule="0 3 * * *"),
    }.get(function) or getattr(memory, function)
    for value in WRONG[function][name]:
        with pytest.raises((TypeError, ValueError), match=name):
            call(**{name: value})


@pytest.mark.parametrize("in_flight", [1, 10_000])
def test_client_with_a_fixed_number_of_requests_takes_its_locks(in_flight):
    locks = pickle.loads(pickle.dumps(dlocks.connect("memory:", in_flight=in_flight)))
    with locks, locks.all([f"k{number}" for number in range(20)]):
        assert locks.lock("k7").try_acquire() is None


def test_longest_times_do_not_overflow(locks):
    with locks.any(["k"], wait_at_most=timedelta.max, max_hold=timedelta.max) as held:
        held.extend_max_hold(timedelta.max)
    assert held.lost(timedelta.max) == "released"
    for name in ("margin", "at_least"):
        with pytest.raises(ValueError, match=name):
            locks.lock("k", **{name: timedelta.max}).acquire()


def test_margin_is_checked_against_the_ttl_that_applies(url):
    patient = dlocks.connect(url, ttl=90)
    lock = patient.lock("k", margin=30)
    for make in (patient.job, lambda one, ttl: patient.all([one], ttl=ttl)):
        with pytest.raises(ValueError, match=r"^margin"):
            make(lock, ttl=60)
    with pytest.raises(ValueError, match=r"^margin"):
        patient.election("k", margin=31)


def test_guard_survives_a_wrong_call(memory):
    with memory.lock("k").acquire() as guard:
        for time in (0, timedelta(days=2)):
            with pytest.raises(ValueError, match="time"):
                guard.into_ticket(time)
        with pytest.raises(TypeError, match="into_ticket"):
            pickle.dumps(guard)
        assert guard.is_valid


def test_no_repr_error_or_warning_shows_the_password(caplog):
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        url = f"redis://me:hunter2@127.0.0.1:{refusing.getsockname()[1]}"
        locks = dlocks.connect(url, op_timeout=0.2)
        with pytest.raises(dlocks.Unavailable) as unavailable:
            locks.lock("k").acquire()
    assert unavailable.value.is_retryable
    with pytest.raises(dlocks.InvalidConfig) as invalid:
        dlocks.connect(url + "?nothing=1")
    shown = [locks, locks.lock("k"), locks.job("k"), locks.election("k"), unavailable.value, invalid.value]
    assert "hunter2" not in repr([(one, vars(one)) for one in shown]) + caplog.text


def test_each_kind_of_error_has_a_class():
    source = (ROOT / "dlock-core/src/types/error.rs").read_text()
    kinds = re.findall(r"^    (\w+),", source.split("pub enum ErrorKind {")[1].split("\n}")[0], re.MULTILINE)
    assert {getattr(dlocks, kind) for kind in kinds} == set(dlocks.Error.__subclasses__())


def test_prefix_with_a_slip_gets_one_warning_and_stays_as_it_is(python):
    process = python("""
        with dlocks.connect("memory:", prefix="shop ") as other:
            other.job("k").run(lambda held: print(held.key))
    """)
    output, errors = process.communicate()
    assert (output, errors.count("the prefix has white space")) == ("shop /k\n", 1)
