"""Group commit: the decisions that wait at the same time become one entry of the control log.

Invariants: each change sees those before it. One that raises, or that makes a state which nobody could read, leaves nothing in
the entry and does not affect the others.
"""

import asyncio
from collections import defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import msgspec

from neon_services.control_plane.state.drafts import make_draft, patch_of, state_after
from neon_services.control_plane.state.merge_patch import Document, apply_patch, make_patch
from neon_services.control_plane.state.model import State

_SIZE_MAX = 100  # the event loop applies a batch without a pause


@dataclass(slots=True)
class Decision:
    what: str
    change: Callable[[State], Any]
    alone: bool
    answer: asyncio.Future[Any]
    result: Any = None  #: the result of the last attempt; the error is that attempt's, too
    error: Exception | None = None

    def deliver(self, error: Exception | None = None) -> None:
        if self.answer.done():  # the caller was cancelled, or has its answer
            return
        if error := error or self.error:
            self.answer.set_exception(error)
        else:
            self.answer.set_result(self.result)


def take_batch(waiting: deque[Decision]) -> list[Decision]:
    batch = [waiting.popleft()]
    while waiting and len(batch) < _SIZE_MAX and not (batch[0].alone or waiting[0].alone):
        batch.append(waiting.popleft())
    return batch


def apply_batch(
    batch: list[Decision], document: Document, state: State, show: Callable[[State], None], *, is_newest: bool = True
) -> tuple[str, Document]:
    """Run a batch of decisions, and return the description and the patch of their entry.

    ``show`` gets the state on which the next change is about to run.

    Unless the state ``is_newest``, only the write of the entry confirms an outcome.
    """
    first, described, touched = document, list[str](), defaultdict[str, dict[str, None]](dict)
    for decision in batch:
        if decision.answer.done():
            continue
        show(state)
        try:
            draft, decision.error = make_draft(state), None
            decision.result = decision.change(draft)
            if patch := patch_of(draft):
                document, state = _after(decision.what, document, state, patch)
                described.append(decision.what)
                for name, part in patch.items():
                    touched[name] |= dict.fromkeys(part)
        except Exception as error:  # a future refuses a StopIteration
            decision.error = RuntimeError(f"{decision.what}: {error!r}") if isinstance(error, StopIteration) else error
        if is_newest and not described:  # its outcome depends on nothing that has yet to be written
            decision.deliver()
    patches = {name: make_patch(_part(first, name, keys), _part(document, name, keys)) for name, keys in touched.items()}
    return "\n".join(described), {name: patch for name, patch in patches.items() if patch}


def _after(what: str, document: Document, state: State, patch: Document) -> tuple[Document, State]:
    """Return the document and the state after a patch, as a reader would decode them.

    An entry that could be written and not read would stop all control planes permanently.
    """
    _, patch = msgspec.json.decode(msgspec.json.encode((what, patch)))
    document = apply_patch(document, patch)
    try:
        return document, state_after(state, document, patch)
    except (msgspec.ValidationError, TypeError) as error:
        raise ValueError(f"{what}: {error}") from error


def _part(document: Document, name: str, keys: dict[str, None]) -> Document:
    entries = document.get(name, {})
    return {key: entries[key] for key in keys if key in entries}
