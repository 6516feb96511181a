"""Work that ends with `sys.exit`."""

import sys

import pytest

from support import PATIENCE, example, finish, states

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


@pytest.mark.parametrize("end", ["sys.exit(0)", "sys.exit()", "import click; click.command()(lambda: None)([])"])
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


def test_exit_of_an_async_function_is_no_success(locks, python):
    process = python("""
        async def work(held):
            sys.exit(0)
        async def main():
            locks.job("k", once_for="1").spawn(work)
            await asyncio.sleep(3600)
        asyncio.run(main())
    """)
    assert CURE in errors_of(process)
    assert locks.job("k").history().last_success is None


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


def test_script_whose_decorated_job_exits_learns_the_cure(locks, python):
    script = """
        @locks.job("k", once_for="1")
        def main():
            sys.exit(0)
        main()
    """
    errors = errors_of(python(script))
    assert "'k' has ended with SystemExit" in errors
    assert CURE in errors
    assert states(locks.job("k")) == ["cancelled"]


def test_click_command_of_the_manual_runs_once(start, tmp_path):
    prelude = "import os, dlocks\nlocks = dlocks.connect(os.environ['DLOCK_URL'])\n"
    (tmp_path / "script.py").write_text(prelude + example("@click.command") + "\nmain()\n")
    assert [finish(start(sys.executable, "script.py")) for _ in range(3)] == ["sending the report", "", ""]
