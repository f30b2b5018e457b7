"""Adapters for calls that differ from today's only in the names, order and number of their arguments."""

from collections.abc import Callable
from inspect import Parameter, Signature
from typing import Any

Current = Callable[..., Any]


def by_keywords(required: str, optional: str = "", convert: Callable[[dict[str, Any]], None] | None = None) -> Current:
    """For a method that had these parameters: ``name``, ``former=current``, or ``former=`` if it has no effect any more.

    ``convert`` may change the arguments, which have today's names.
    """
    entries = [entry.partition("=") for entry in f"{required} {optional}".split()]
    names = {former: current if changed else former for former, changed, current in entries}
    signature = Signature(
        [Parameter(name, Parameter.POSITIONAL_ONLY) for name in ("current", "self")]
        + [
            Parameter(
                name, Parameter.POSITIONAL_OR_KEYWORD, default=Parameter.empty if number < len(required.split()) else None
            )
            for number, name in enumerate(names)
        ]
    )

    def adapter(current: Current, self: object, /, *args: Any, **kwargs: Any) -> Any:
        given = dict(zip(names, args, strict=False)) | kwargs
        arguments = {names[name]: value for name, value in given.items() if names[name]}
        if convert is not None:
            convert(arguments)
        return current(self, **arguments)

    vars(adapter)["__signature__"] = signature
    return adapter
