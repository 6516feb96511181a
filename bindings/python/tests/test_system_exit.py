"""Work that ends with `sys.exit`."""

import subprocess
import sys
import textwrap

import pytest

import dlocks
from support import PATIENCE, Start, eventually, example, finish, states

PATCH = "from gevent import monkey; monkey.patch_all()"
CURE = "return from the function instead of calling sys.exit(0)"


def spawning(work):
    """A program that spawns a job with this work, and stops it after its first run."""
    return f"""
        def work(held):
            {work}
        job = locks.job("k", once_per=3650 * 86400)
        spawned = job.spawn(work)
        eventually(lambda: any(run.state != "running" for run in job.history().runs))
        spawned.stop()
    """


def errors_of(process):
    errors = process.communicate(timeout=PATIENCE)[1]
    assert process.returncode == 0, errors
    return errors


@pytest.mark.parametrize(
    "end",
    [
        "sys.exit(0)",
        "sys.exit()",
        "import click; click.command()(lambda: None)([])",
        "import typer; typer.run(lambda: None)",
        "sys.argv += ['-V']; sys.exit(0)",
    ],
)
def test_spawned_function_that_exits_with_0_runs_once(locks, python, end):
    replicas = [python(spawning(f"print('ran'); {end}")) for _ in range(2)]
    assert sorted(map(finish, replicas)) == ["", "ran"]
    assert states(locks.job("k")) == ["succeeded"]


@pytest.mark.parametrize("code", ["1", "'no rows'", "0.0"])
def test_any_other_status_is_a_failure(locks, python, code):
    assert CURE not in errors_of(python(spawning(f"sys.exit({code})")))
    assert states(locks.job("k"))[0] == "failed"


def test_exit_under_gevent_is_no_success(locks, python):
    assert CURE in errors_of(python(spawning("sys.exit(0)"), PATCH))
    assert locks.job("k").history().last_success is None


@pytest.mark.parametrize("work", ["work", "lambda held: work(held)"])
@pytest.mark.parametrize("has_handler", [False, True])
def test_exit_of_spawned_async_work_ends_the_program_and_counts_unless_a_signal_may_have_caused_it(
    locks: dlocks.Locks, python: Start, work: str, has_handler: bool
) -> None:
    process = python(f"""
        async def work(held):
            sys.exit(0)
        async def main():
            if {has_handler}:
                signal.signal(signal.SIGTERM, print)
            locks.job("k", once_for="1").spawn({work})
            await asyncio.sleep(3600)
        asyncio.run(main())
    """)
    errors_of(process)
    assert (locks.job("k").history().last_success is None) == has_handler


def test_exit_of_a_forked_child_does_not_decide_its_parents_run(locks, python):
    work = "os.fork() or sys.exit(0); time.sleep(0.5); raise KeyError"
    process = python(spawning(work))
    process.wait(timeout=PATIENCE)
    assert states(locks.job("k"))[0] == "failed"


def test_exit_that_the_package_raises_at_shutdown_is_no_success(locks, python):
    process = python("""
        import dlocks._waiting
        def work(held):
            # The interpreter's exit has begun in the main thread, so the next new client ends this thread.
            eventually(dlocks._waiting.is_exiting)
            dlocks.connect("memory:").inspect("other")
        job = locks.job("k", once_for="1", attempts=1)
        job.spawn(work)
        eventually(lambda: job.history().runs)
        dlocks._waiting.begin_exit()
        eventually(lambda: job.history().runs[0].state != "running")
    """)
    assert CURE not in errors_of(process)
    assert states(locks.job("k")) == ["failed"]


def test_leader_whose_work_exits_with_0_is_done(locks, python):
    process = python("""
        locks.election("k").spawn("me", lambda held: sys.exit(0))
        eventually(lambda: not any(thread.name.startswith("dlocks") for thread in threading.enumerate()))
    """)
    assert "because its work has returned" in errors_of(process)


def batches(end, prefix=""):
    """Work that does 3 of 20 batches, and then waits for the request to stop."""
    stopping = "await held.stopping_async()" if prefix else "held.stopping()"
    return f"""
        {prefix}def work(held):
            for batch in range(20):
                if batch == 3:
                    print("ready")
                    {stopping}
                    {end}
        job = locks.job("k", once_for="1")
    """


STOP = """
        spawned = job.spawn(work)
        eventually(lambda: os.path.exists("stop"))
        spawned.stop()
"""
STOP_ASYNC = """
        async def main():
            spawned = job.spawn(work)
            while not os.path.exists("stop"):
                await asyncio.sleep(0.01)
            await spawned.stop_async()
        asyncio.run(main())
"""
END_OF_PROGRAM = STOP.replace("spawned.stop()", "")


@pytest.mark.parametrize(
    ("program", "first"),
    [
        pytest.param(batches("sys.exit()") + STOP, "", id="stop"),
        pytest.param(batches("sys.exit(1)") + STOP, "", id="status 1"),
        pytest.param(batches("import click; click.command()(lambda: None)([])") + STOP, "", id="click"),
        pytest.param(batches("sys.exit()") + END_OF_PROGRAM, "", id="end of the program"),
        pytest.param(batches("sys.exit()") + STOP, PATCH, id="gevent"),
        pytest.param(batches("sys.exit()", "async ") + STOP_ASYNC, "", id="asyncio"),
    ],
)
def test_exit_after_a_request_to_stop_leaves_the_work_to_the_standby(locks, python, tmp_path, program, first):
    process = python(program, first)
    assert process.stdout.readline() == "ready\n"
    job = locks.job("k", once_for="1")
    done = []
    standby = job.spawn(lambda held: done.extend(range(20)))
    (tmp_path / "stop").touch()
    # The Rust library logs the outcome of each interrupted run.
    (warning,) = [line for line in errors_of(process).splitlines() if not line.startswith("the job was cancelled")]
    assert "finished work must return" in warning
    eventually(lambda: job.history().last_success)
    standby.stop()
    assert (len(done), states(job)) == (20, ["cancelled", "succeeded"])


POLLING = batches("return").replace("held.stopping()", "while not held.is_stopping: time.sleep(0.01)")


@pytest.mark.parametrize(
    "program",
    [
        pytest.param(batches("return") + STOP, id="stopping"),
        pytest.param(POLLING + STOP, id="is_stopping"),
        pytest.param(POLLING + END_OF_PROGRAM, id="end of the program"),
        pytest.param(batches("return", "async ") + STOP_ASYNC, id="asyncio"),
    ],
)
def test_work_that_returns_after_it_has_seen_the_stop_is_interrupted(locks, python, tmp_path, program):
    process = python(program, "import time")
    assert process.stdout.readline() == "ready\n"
    (tmp_path / "stop").touch()
    assert "seen the request to stop" in errors_of(process)
    assert states(locks.job("k")) == ["cancelled"]


@pytest.mark.parametrize("work", ["work", "lambda held: work(held)", "lambda held: asyncio.run(work(held))"])
def test_work_that_has_not_seen_the_stop_is_done(locks, python, work):
    # The package itself looks at the request while it waits for a returned coroutine.
    process = python(f"""
        begun = threading.Event()
        async def work(held):
            begun.set()
            while not held._held.is_stopping():
                await asyncio.sleep(0.01)
            await asyncio.sleep(0.3)
        async def main():
            spawned = locks.job("k", once_for="1").spawn({work})
            await asyncio.to_thread(begun.wait)
            await spawned.stop_async()
        asyncio.run(main())
    """)
    finish(process)
    assert states(locks.job("k")) == ["succeeded"]


def test_leader_may_exit_with_0_when_it_resigns(python):
    process = python("""
        leads = threading.Event()
        candidate = locks.election("k").spawn("me", lambda held: (leads.set(), held.resigning(), sys.exit()))
        leads.wait()
        candidate.resign()
    """)
    finish(process)


@pytest.mark.parametrize(
    "script",
    [
        "job(lambda: (print('ran'), sys.exit(0)))()",
        "job.run(lambda held: (print('ran'), sys.exit()))",
        "job(lambda: (asyncio.run(asyncio.sleep(0)), print('ran'), sys.exit(0)))()",
        "signal.signal(signal.SIGPIPE, signal.SIG_DFL); job(lambda: (print('ran'), sys.exit(0)))()",
        "import gevent, gevent.local, gevent.monkey; job(lambda: (print('ran'), sys.exit(0)))()",
        "sys.argv += ['-h', 'db', '--version', '42']; job(lambda: (print('ran'), sys.exit(0)))()",
        "async def main(): print('ran'); sys.exit(0)\nasyncio.run(job(main)())",
    ],
)
def test_own_exit_is_a_success_and_still_ends_the_script(locks: dlocks.Locks, python: Start, script: str) -> None:
    machines = [python(f"job = locks.job('k', once_for='1', wait=True)\n{script}\nprint('went on')") for _ in range(3)]
    assert sorted(map(finish, machines)) == ["ran", "went on", "went on"]
    assert states(locks.job("k")) == ["succeeded"]


AFTER_A_SIGNAL = {
    "handler that exits": """
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
        def main():
            signal.raise_signal(signal.SIGTERM)
    """,
    "handler that sets a flag": """
        signal.signal(signal.SIGTERM, lambda *_: None)
        def main():
            signal.raise_signal(signal.SIGTERM)
            sys.exit(0)
    """,
    "handler that is gone": """
        from signal import signal as set_handler
        def main():
            previous = set_handler(signal.SIGINT, lambda *_: None)
            signal.raise_signal(signal.SIGINT)
            set_handler(signal.SIGINT, previous)
            sys.exit(0)
    """,
    "handler of a closed loop": """
        async def serve():
            stop = asyncio.Event()
            asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
            signal.raise_signal(signal.SIGTERM)
            await stop.wait()
        def main():
            asyncio.run(serve())
            sys.exit(0)
    """,
    "handler of gevent": """
        import gevent.event
        def main():
            stop = gevent.event.Event()
            handler = gevent.signal_handler(signal.SIGTERM, stop.set)
            gevent.spawn(signal.raise_signal, signal.SIGTERM)
            stop.wait(120)
            handler.cancel()
            sys.exit(0)
    """,
    "Ctrl-C": """
        def main():
            try:
                signal.raise_signal(signal.SIGINT)
            except KeyboardInterrupt:
                sys.exit(0)
    """,
    "Ctrl-C in asyncio": """
        async def main():
            try:
                signal.raise_signal(signal.SIGINT)
                await asyncio.sleep(3600)
            except asyncio.CancelledError:
                pass
            sys.exit(0)
    """,
}


@pytest.mark.parametrize("case", AFTER_A_SIGNAL)
def test_exit_that_a_signal_may_have_caused_is_no_success(locks: dlocks.Locks, python: Start, case: str) -> None:
    script = textwrap.dedent(AFTER_A_SIGNAL[case]) + "asyncio.run(locks.job('k', once_for='1')(main)())"
    assert CURE in errors_of(python(script))
    assert states(locks.job("k")) == ["cancelled"]


COMMANDS = {
    "click": """
        import click
        @job
        @click.command()
        @click.version_option("1.0", "-v", "--version")
        def main():
            print("ran")
    """,
    "argparse": """
        import argparse
        @job
        def main():
            parser = argparse.ArgumentParser()
            parser.add_argument("-v", "--version", action="version", version="1.0")
            parser.parse_args()
            print("ran")
            sys.exit(0)
    """,
    "by hand": """
        @job
        def main():
            print("1.0" if sys.argv[1:] else "ran")
            sys.exit(0)
    """,
}


@pytest.mark.parametrize("parser", COMMANDS)
def test_command_runs_once_on_three_machines_also_after_help(locks: dlocks.Locks, python: Start, parser: str) -> None:
    def call(*arguments: str) -> subprocess.Popen[str]:
        first = f"sys.argv += {arguments}; job = locks.job('k', once_per=3650 * 86400)"
        return python(f"{first}{textwrap.dedent(COMMANDS[parser])}main()")

    for question in ["--help", "--version", "-h" if parser == "by hand" else "-v"]:
        assert CURE not in errors_of(call(question))
        assert locks.job("k").history().last_success is None
    assert sorted(map(finish, [call() for _ in range(3)])) == ["", "", "ran"]


def test_click_command_of_the_manual_runs_once(start, tmp_path):
    prelude = "import os, dlocks\nlocks = dlocks.connect(os.environ['DLOCK_URL'])\n"
    (tmp_path / "script.py").write_text(prelude + example("@click.command") + "\nmain()\n")
    assert [finish(start(sys.executable, "script.py")) for _ in range(3)] == ["sending the report", "", ""]
