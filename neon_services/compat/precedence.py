"""``pageserver.layers.precedence``: a cold start pauses no other tenant any more, so this does nothing."""

import contextlib

WINDOW_S = 0.0


class Precedence:
    def __init__(self, clock: object = None, busy: object = None) -> None:
        pass

    def taken(self) -> contextlib.AbstractContextManager[None]:
        return contextlib.nullcontext()

    def is_taken(self) -> bool:
        return False

    def wait(self) -> None:
        pass

    async def give_way(self, is_awaited: object) -> None:
        pass
