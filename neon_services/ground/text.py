"""Operations on strings that the standard library lacks."""

from collections.abc import Collection


def common_prefix(texts: Collection[str]) -> str:
    """The longest string that all of them begin with. Python 3.15 deprecates ``os.path.commonprefix``."""
    first, last = min(texts, default=""), max(texts, default="")
    return next((first[:at] for at, letter in enumerate(first) if letter != last[at]), first)
