"""The destination of many subscriptions, which counts what arrives.

Invariant: it runs in a process of its own, so that it does not delay the writes that a benchmark times.
"""

import asyncio
import multiprocessing
import resource
import signal
import socket
from contextlib import suppress


class Destination:
    """Counts the subscriptions that have sent something, and their distinct points of the measurement `load`. It ends with the caller."""

    def __init__(self) -> None:
        # Each subscription has a connection.
        most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
        context, self.listener = multiprocessing.get_context("fork"), socket.create_server(("127.0.0.1", 0), backlog=4096)
        self.url = f"http://127.0.0.1:{self.listener.getsockname()[1]}"
        self.senders, self.points = context.RawValue("q"), context.RawValue("q")
        context.Process(target=lambda: asyncio.run(self.serve()), daemon=True).start()

    async def serve(self) -> None:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        paths: set[bytes] = set()
        points: set[tuple[bytes, bytes]] = set()

        async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with suppress(asyncio.IncompleteReadError, ConnectionError):
                while True:
                    head = await reader.readuntil(b"\r\n\r\n")
                    body = await reader.readexactly(int(head.split(b"content-length: ")[1].split(b"\r")[0]))
                    writer.write(b"HTTP/1.1 204 No Content\r\n\r\n")
                    paths.add(path := head.split(b" ", 2)[1])
                    points.update((path, line) for line in body.splitlines() if line.startswith(b"load"))
                    self.senders.value, self.points.value = len(paths), len(points)
            writer.close()

        await (await asyncio.start_server(answer, sock=self.listener, backlog=4096)).serve_forever()
