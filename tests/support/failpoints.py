"""Set the failpoints of a safekeeper that was started with FAILPOINTS in its environment."""

import contextlib
from collections.abc import Iterator

from tests.support.cluster import http
from tests.support.safekeeper_support import Node


def configure(node: Node, **actions: str) -> None:
    """Set failpoints; their names with underscores."""
    body = [{"name": name.replace("_", "-"), "actions": text} for name, text in actions.items()]
    assert http("PUT", node.url("/v1/failpoints"), body) is None


@contextlib.contextmanager
def failpoint(node: Node, **actions: str) -> Iterator[None]:
    """Set for a while."""
    configure(node, **actions)
    try:
        yield
    finally:
        if node.popen is not None and node.popen.poll() is None:
            configure(node, **dict.fromkeys(actions, "off"))
