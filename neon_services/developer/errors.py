"""The errors of ``ground``, or their equals if this folder is installed alone."""

__all__ = ["ConfigError", "NeonError"]

try:
    from ..ground.errors import ConfigError, NeonError
except ImportError:

    class NeonError(Exception):  # type: ignore[no-redef]
        """Base of all errors that this package raises on purpose."""

    class ConfigError(NeonError):  # type: ignore[no-redef]
        """The user's input is wrong."""
