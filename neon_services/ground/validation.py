"""Validates parsed JSON and TOML against a msgspec type. An error is one line that names the field."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, Any, Self, get_type_hints

import msgspec
from msgspec import Meta

from neon_services.ground.errors import ConfigError
from neon_services.ground.lsn import parse_lsn
from neon_services.ground.units import parse_duration

Name = Annotated[str, Meta(min_length=1)]
Count = Annotated[int, Meta(ge=0)]
Port = Annotated[int, Meta(gt=0, lt=1 << 16)]
U32 = Annotated[int, Meta(ge=0, lt=1 << 32)]


def about(description: str) -> Meta:
    """Describes a field, for error messages and OpenAPI documents: ``Annotated[int, about("In bytes.")]``."""
    return Meta(description=description)


class U64(int):
    """A type of its own, because msgspec's bounds end at 63 bits."""

    @classmethod
    def parse(cls, value: Any) -> Self:
        if type(value) is not int or not 0 <= value < 1 << 64:
            raise ValueError(f"expected a number from 0 to {(1 << 64) - 1}, got {value!r}")
        return cls(value)


class LsnText(int):
    """An LSN that the document writes as ``0/169AD58``."""

    @classmethod
    def parse(cls, value: Any) -> Self:
        return cls(parse_lsn(str(value)))


class Seconds(float):
    """A duration that the document writes as ``10m``."""

    @classmethod
    def parse(cls, value: Any) -> Self:
        return cls(parse_duration(str(value)))


def without_nulls(value: Any) -> Any:
    """The document without the members that are null."""
    if isinstance(value, dict):
        return {name: without_nulls(inner) for name, inner in value.items() if inner is not None}
    return [without_nulls(item) for item in value] if isinstance(value, list) else value


def convert(
    value: Any, kind: Any, where: str = "", error: Callable[[str], Exception] = ConfigError, *, keep_nulls: bool = False
) -> Any:
    """``value`` as a ``kind``. A null member counts as absent, as in Neon. ``where`` begins the text of an error."""
    try:
        return msgspec.convert(value if keep_nulls else without_nulls(value), kind, str_keys=True, dec_hook=_parse)
    except RecursionError:
        problem, field = "nested too deeply", ""
    except (msgspec.ValidationError, UnicodeError) as failure:
        problem, _, field = str(failure).partition(" - at `$")
    field = field.strip(".`")
    parts = (where, field, problem[:1].lower() + problem[1:] + _hint(kind, field, problem))
    raise error(": ".join(part for part in parts if part))


def _parse(kind: Any, value: Any) -> Any:
    return kind.parse(value)


def _hint(kind: Any, field: str, problem: str) -> str:
    """Return a hint for fixing a struct's own field: the names that exist, or the description in the field's ``Meta``."""
    if not isinstance(kind, type) or not issubclass(kind, msgspec.Struct):
        return ""
    if "unknown field" in problem and not field:
        return f"; known fields are {', '.join(sorted(kind.__struct_fields__))}"
    notes = getattr(get_type_hints(kind, include_extras=True).get(field), "__metadata__", ())
    return "".join(f" ({note.description})" for note in notes if note.description)


def read_json(path: Path, size_max: int = -1) -> Any:
    """Reads at most ``size_max`` bytes, so a longer document is not JSON. Raises ConfigError that names the file."""
    try:
        with path.open("rb") as file:
            return json.loads(file.read(size_max))
    except OSError as error:
        raise ConfigError(f"cannot read {path}: {error.strerror}") from None
    except (ValueError, RecursionError) as error:
        raise ConfigError(f"{path} is not JSON: {error}") from None
