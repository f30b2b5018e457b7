"""Adds a round-trip time to a port on loopback. Only what the client sends is delayed, so that pages cost the relay little."""

import contextlib
import os
import queue
import socket
import threading
import time


def _in_thread(work, *arguments):
    threading.Thread(target=work, args=arguments, daemon=True).start()


def _carry(client, port, delay_s):
    waiting = queue.SimpleQueue()

    def receive():
        with contextlib.suppress(OSError):  # either side may be killed
            while data := client.recv(1 << 18):
                waiting.put((time.monotonic() + delay_s, data))
        waiting.put(None)

    def deliver():
        with contextlib.suppress(OSError):
            for due, data in iter(waiting.get, None):
                time.sleep(max(0, due - time.monotonic()))
                server.sendall(data)
            server.shutdown(socket.SHUT_RDWR)

    reader, writer = os.pipe()
    with client, socket.create_connection(("127.0.0.1", port)) as server, contextlib.suppress(OSError):
        for side, work in ((client, receive), (server, deliver)):
            side.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            _in_thread(work)
        while size := os.splice(server.fileno(), writer, 1 << 20):
            while size:
                size -= os.splice(reader, client.fileno(), size)
        client.shutdown(socket.SHUT_RDWR)
    os.close(reader)
    os.close(writer)


def delayed(port, round_trip_s):
    """The port of a relay that runs until the process ends."""
    listener = socket.create_server(("127.0.0.1", 0))

    def accept():
        while True:
            _in_thread(_carry, listener.accept()[0], port, round_trip_s)

    _in_thread(accept)
    return listener.getsockname()[1]
