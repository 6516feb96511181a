"""A replica for `shards.rs`. It answers the same lines as `worker.rs`, and speaks the protocol of `sink.rs`."""

import asyncio
import os
import socket
import sys
import time

import dlocks

BATCH_SECONDS = 0.3

locks = dlocks.connect(os.environ["DLOCK_PIECES_URL"])
_, name, count, port = sys.stdin.readline().split()
shards = locks.shards("orders", int(count))


def accepted(response: bytes) -> bytes:
    if response == b"stale\n":
        raise RuntimeError("a later owner has claimed the shard")
    return response


def consume(shard: int, held: dlocks.Held) -> None:
    with socket.create_connection(("127.0.0.1", int(port))) as sink, sink.makefile("rb") as responses:

        def ask(line: str) -> bytes:
            sink.sendall(f"{line}\n".encode())
            return accepted(responses.readline())

        offset = int(ask(f"claim {shard} {held.token} {name}"))
        while not held.is_resigning:
            ask("begin")
            time.sleep(BATCH_SECONDS)
            # After a pause, the token alone must stop this commit.
            ask(f"commit {offset}")
            offset += 1


async def consume_async(shard: int, held: dlocks.Held) -> None:
    responses, sink = await asyncio.open_connection("127.0.0.1", int(port))

    async def ask(line: str) -> bytes:
        sink.write(f"{line}\n".encode())
        return accepted(await responses.readline())

    try:
        offset = int(await ask(f"claim {shard} {held.token} {name}"))
        while not held.is_resigning:
            await ask("begin")
            await asyncio.sleep(BATCH_SECONDS)
            await ask(f"commit {offset}")
            offset += 1
    finally:
        sink.close()


async def main() -> None:
    async with shards.spawn(name, consume_async if name.startswith("asyncio") else consume):
        print("answer: ok", flush=True)
        await asyncio.to_thread(sys.stdin.readline)
    await locks.close_async()
    print("answer: ok", flush=True)


asyncio.run(main())
