"""The receive buffer against a bytearray."""

import random

from neon_services.pageserver.walreceiver.byte_queue import ByteQueue


def test_bytes_leave_as_they_came():
    rng, queue, model = random.Random(1), ByteQueue(), bytearray()
    for _ in range(2000):
        size = rng.randrange(20)
        if rng.random() < 0.5:
            message = bytearray(rng.randbytes(size))
            queue.append(memoryview(message))
            model += message
            message[:] = bytes(size)  # the connection reuses its buffer
        else:
            assert b"".join(queue.take(size)) == model[:size]
            del model[:size]
        assert len(queue) == len(model)
