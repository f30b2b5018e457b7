"""A mypy plugin that checks the names and types of the fields in ``msgspec.structs.replace``.

Its own signature accepts any keyword, and a struct checks its fields only when it is decoded. So a wrong value would be stored,
and fail when it is read again.
"""

from collections.abc import Callable

from mypy.expandtype import expand_type_by_instance
from mypy.maptype import map_instance_to_supertype
from mypy.nodes import ARG_NAMED_OPT, ARG_POS, Var
from mypy.plugin import FunctionSigContext, Plugin
from mypy.types import FunctionLike, Instance, get_proper_type


def _signature(call: FunctionSigContext) -> FunctionLike:
    struct = get_proper_type(call.api.get_expression_type(call.args[0][0]))
    if not isinstance(struct, Instance):
        return call.default_signature
    fields = {
        name: expand_type_by_instance(symbol.node.type, map_instance_to_supertype(struct, base))
        for base in reversed(struct.type.mro)
        for name, symbol in base.names.items()
        if isinstance(symbol.node, Var) and symbol.node.type is not None and not name.startswith("__")
    }
    return call.default_signature.copy_modified(
        arg_names=[None, *fields],
        arg_kinds=[ARG_POS, *(ARG_NAMED_OPT for _ in fields)],
        arg_types=[struct, *fields.values()],
        ret_type=struct,
        variables=[],
    )


class _Structs(Plugin):
    def get_function_signature_hook(self, fullname: str) -> Callable[[FunctionSigContext], FunctionLike] | None:
        return _signature if fullname == "msgspec.structs.replace" else None


def plugin(_version: str) -> type[Plugin]:
    """Return the plugin's class, as mypy asks of each plugin."""
    return _Structs
