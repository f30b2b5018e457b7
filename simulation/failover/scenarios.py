"""What breaks in a schedule. The first 512 seeds are all states of the links of three hosts; the others are drawn."""

import itertools
import random
from dataclasses import dataclass, field

from simulation.failover.network import BUCKET

ENUMERATED = 512
Links = frozenset[tuple[str, str]]


@dataclass(frozen=True)
class Scenario:
    kind: str
    hosts: list[str]
    dropped: Links = frozenset()  #: sender and receiver
    victim: str = ""  #: of a kind that strikes one host
    lasts_s: float = 40
    healed_s: float = 20  #: for how long it is watched afterwards
    restarts: bool = False  #: meanwhile the services are upgraded, one after the other
    clock_jumps: dict[str, float] = field(default_factory=dict)
    compute_hosts: int = 0  #: 0 for all
    control_planes: int = 0

    def __str__(self) -> str:
        shown = {name: sorted(value) if isinstance(value, frozenset) else value for name, value in vars(self).items() if value}
        return " ".join(f"{name}={value}" for name, value in shown.items())


def _hosts(count: int) -> list[str]:
    return [f"host{number}" for number in range(1, count + 1)]


def _all_links(hosts: list[str]) -> list[tuple[str, str]]:
    return [*itertools.permutations(hosts, 2), *((host, BUCKET) for host in hosts)]


def isolated(host: str, hosts: list[str]) -> Links:
    return frozenset(link for other in hosts if other != host for link in ((host, other), (other, host)))


def _drawn_links(rng: random.Random, hosts: list[str]) -> Links:
    """An isolated host, one link, or several."""
    some = rng.sample(_all_links(hosts), rng.choice((1, 2, 3, len(hosts) + 1)))
    return rng.choice((isolated(rng.choice(hosts), hosts), frozenset(some), frozenset(some)))


def _some(rng: random.Random, hosts: list[str]) -> frozenset[str]:
    return frozenset(rng.sample(hosts, rng.randint(1, len(hosts))))


KINDS = ("five", "flapping", "clocks", "upgrade", "five", "stall", "power", "crash", "hung disk", "drain", "few", "long")


def scenario_of(seed: int, rng: random.Random) -> Scenario:
    if seed < ENUMERATED:
        return Scenario("links", _hosts(3), frozenset(one for bit, one in enumerate(_all_links(_hosts(3))) if seed >> bit & 1))
    kind = KINDS[seed % len(KINDS)]
    hosts = _hosts(5 if kind == "five" else rng.choice((3, 3, 3, 5)))
    victim, dropped = rng.choice(hosts), _drawn_links(rng, hosts)
    one_link = frozenset({rng.choice(list(itertools.permutations(hosts, 2)))})
    match kind:
        case "five":
            return Scenario(kind, hosts, dropped)
        case "flapping":
            return Scenario(kind, hosts, rng.choice((isolated(victim, hosts), one_link)), "", 90)
        case "clocks":
            return Scenario(
                kind,
                hosts,
                dropped,
                clock_jumps={host: rng.choice((-1, 1)) * rng.choice((30, 900, 86400)) for host in sorted(_some(rng, hosts))},
            )
        case "upgrade":
            return Scenario(kind, hosts, restarts=True)
        case "few":  # not every host runs every service
            hosts, dropped = _hosts(3), _drawn_links(rng, _hosts(3))
            return Scenario(kind, hosts, dropped, compute_hosts=rng.choice((2, 3)), control_planes=rng.choice((1, 2, 3)))
        case "long":  # longer than every timer: holds expire, and tenants are rebalanced
            return Scenario(kind, _hosts(3), _drawn_links(rng, _hosts(3)), lasts_s=650, healed_s=350)
    return Scenario(kind, hosts, victim=victim, lasts_s=4 if kind == "stall" else 40)
