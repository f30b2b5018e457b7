"""Frees replaced layers that only a reference cycle keeps alive.

A layer's file and object are deleted with its last reference. The traceback of a failed read or merge holds layers in a cycle,
and an idle process may not run Python's cycle collector for hours.
"""

import asyncio
import gc
import weakref

from neon_services.pageserver.layers.layer import LayerEnvironment


async def release_retired_layers(environment: LayerEnvironment, period_s: float = 30.0) -> None:
    """Run for ever. A collection stops the event loop, so only a layer that has lingered for a whole period causes one."""
    while True:
        lingering = weakref.WeakSet(environment.retired)
        await asyncio.sleep(period_s)
        if lingering:
            gc.collect()
