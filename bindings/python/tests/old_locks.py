"""The real clients of other libraries. Each method connects one, and returns a maker of its context manager."""

import os
import shlex
import subprocess
import uuid
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory

import psycopg
import redis

from support import PATIENCE, ROOT, Start, eventually, program

OldLock = Callable[[], AbstractContextManager[object]]


@cache
def curator_jars() -> str:
    """The benchmark's project pins Curator's version."""
    with TemporaryDirectory() as folder:
        project = ROOT / "tools/bench/compare/peers/java/pom.xml"
        options = [f"-Dout={folder}", f"-Dmdep.outputFile={folder}/jars"]
        subprocess.run(["mvn", "-q", "-B", "-f", project, "dependency:build-classpath", *options], check=True)
        return Path(folder, "jars").read_text()


@dataclass
class OldClients:
    """`code` is the old client's call as the guide prints it."""

    host: str
    start: Start
    folder: Path
    cleanup: ExitStack

    def redis_py(self, code: str) -> OldLock:
        client = self.cleanup.enter_context(redis.Redis.from_url(f"redis://{self.host}/0"))
        return lambda: eval(code, {"r": client})

    def django_redis(self, code: str) -> OldLock:
        from django.conf import settings
        from django_redis.cache import RedisCache

        if not settings.configured:
            settings.configure()
        django_cache = RedisCache(f"redis://{self.host}/0", {"OPTIONS": {"CLOSE_CONNECTION": True}})
        self.cleanup.callback(django_cache.close)
        return lambda: eval(code, {"cache": django_cache})

    def kazoo(self, code: str) -> OldLock:
        from kazoo.client import KazooClient

        client = KazooClient(self.host)
        client.start(PATIENCE)
        self.cleanup.callback(client.close)
        self.cleanup.callback(client.stop)
        client.ensure_path(code.split('"')[1])
        return lambda: eval(code, {"client": client})

    def advisory(self, code: str) -> OldLock:
        connection = self.cleanup.enter_context(psycopg.connect(f"postgres://postgres@{self.host}/test"))

        @contextmanager
        def hold() -> Iterator[None]:
            with connection.transaction():
                connection.execute(code)
                yield

        return hold

    def curator(self, code: str) -> OldLock:
        source = Path(__file__).with_name("curator") / "OldLock.java"
        java = self.start("java", "-cp", curator_jars(), source, self.host, code.split('"')[1], stderr=None)

        def ask(line: str) -> None:
            print(line, file=java.stdin, flush=True)
            assert java.stdout.readline() == f"{line}\n"

        @contextmanager
        def hold() -> Iterator[None]:
            ask("acquire")
            yield
            ask("release")

        ask("ping")
        self.cleanup.callback(java.communicate, timeout=PATIENCE)
        return hold

    def etcd(self, code: str) -> OldLock:
        return lambda: self._command(code, f"ETCDCTL_ENDPOINTS={self.host}")

    def consul(self, code: str) -> OldLock:
        return lambda: self._command(code, f"CONSUL_HTTP_ADDR={self.host}")

    @contextmanager
    def _command(self, code: str, variable: str) -> Iterator[None]:
        name, *arguments = shlex.split(code)
        held = self.folder / uuid.uuid4().hex
        script = held.with_suffix(".sh")
        script.write_text(f"#!/bin/sh\ntouch {held}; while test -e {held}; do sleep 0.02; done\n")
        os.chmod(script, 0o755)
        process = self.start("env", variable, program(name), *arguments, script)
        eventually(held.exists)
        yield
        held.unlink()
        assert process.wait(PATIENCE) == 0
