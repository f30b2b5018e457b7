"""The errors that cross module boundaries. Whoever handles one logs it; whoever passes it on does not."""


class NeonError(Exception):
    """Base of all errors that this project raises on purpose."""

    code = ""  #: an ``ErrorCode``, where a program must tell this error from others of its class

    def __init__(self, *arguments: object, code: str = "") -> None:
        super().__init__(*arguments)
        self.code = code


class ConfigError(NeonError):
    """The operator's input is wrong. The text is one line: what is wrong and how to mend it."""


class ProtocolViolation(NeonError):
    """The peer sent something that the protocol does not allow. The connection ends; nothing else does."""


class VerificationFailed(NeonError):
    """A result of our own work is wrong, by a bug or faulty memory. It was discarded, and its inputs are intact."""


class CorruptionError(NeonError):
    """Stored bytes fail their checksum or make no sense. The text names the object and the repair."""


class StaleGeneration(NeonError):
    """The other side works with another membership or attachment generation than ours."""


class Cancelled(NeonError):
    """The operation ended because its timeline, tenant or process is shutting down."""


class ClusterTakenOver(NeonError):
    """The cluster of this process was recovered on other hosts. What is left of it must not go on."""


class InvariantViolated(AssertionError):
    """Our own mistake. It is no NeonError, so code that handles the world's errors does not go on after it."""


def invariant(holds: object, what: str) -> None:
    """An assertion that guards data: ``python -O`` does not remove it."""
    if not holds:
        raise InvariantViolated(what)
