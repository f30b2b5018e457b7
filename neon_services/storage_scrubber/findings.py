"""What the checks have found."""

from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class Damage:
    """A corrupt or missing object, with a description of the data that is lost with it."""

    key: str
    what: str
    lost: str


@dataclass(slots=True)
class Findings:
    """The results of checking one part of the bucket."""

    objects: int = 0
    bytes: int = 0
    damage: list[Damage] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)  #: what is strange, and no damage
