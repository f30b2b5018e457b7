"""How many connections a client address and an endpoint may make and have. Pure: the clock is given.

Invariant: whoever is refused here has cost nobody behind the proxy anything.
"""

import ipaddress
import re
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from neon_services.ground.errors import ConfigError
from neon_services.ground.units import parse_duration_ms

#: Nobody gets around a limit by more addresses than these: what one customer of a provider usually has.
_IPV4_GROUP_BITS, _IPV6_GROUP_BITS = 32, 64
_SWEEP_AT = 10_000


@dataclass(frozen=True, slots=True)
class Rate:
    """A rate limit of at most ``count`` events in ``period_s`` seconds."""

    count: int
    period_s: float


def parse_rate(text: str, *, what: str) -> Rate:
    """Read Neon's ``300@1m``: on average 300 a second, over a minute. Raises ConfigError naming the option."""
    found = re.fullmatch(r"([1-9]\d{0,8})@(.+)", text)
    if found is None:
        raise ConfigError(f"{what}: {text!r} is not RATE@PERIOD (for example 300@1m: on average 300 a second, over a minute)")
    period_s = parse_duration_ms(found[2], what=what) / 1000
    if period_s <= 0:
        raise ConfigError(f"{what}: {text!r}: the period must be longer than 0")
    return Rate(max(1, round(int(found[1]) * period_s)), period_s)


class RateLimit:
    """Counts events of each key in consecutive periods; several rates hold at once."""

    def __init__(self, rates: Sequence[Rate], clock: Callable[[], float]) -> None:
        self._rates = rates
        self._clock = clock
        self._periods: dict[str, list[tuple[float, int]]] = {}  # for each rate: when its period began, and how many came since
        self._sweep_at = _SWEEP_AT

    def allows(self, key: str) -> bool:
        """Count one event, unless it is one too many."""
        now = self._clock()
        if len(self._periods) >= self._sweep_at:
            self._sweep(now)
        fresh = [(now, 0)] * len(self._rates)
        periods = [
            (began, count) if now - began < rate.period_s else (now, 0)
            for rate, (began, count) in zip(self._rates, self._periods.get(key, fresh), strict=True)
        ]
        allowed = all(count < rate.count for rate, (_, count) in zip(self._rates, periods, strict=True))
        self._periods[key] = [(began, count + allowed) for began, count in periods]
        return allowed

    def _sweep(self, now: float) -> None:
        """Forget keys whose periods are all over; look again only when there are twice as many, so that it costs little."""
        longest = max((rate.period_s for rate in self._rates), default=0)
        self._periods = {key: periods for key, periods in self._periods.items() if now - periods[-1][0] < longest}
        self._sweep_at = max(_SWEEP_AT, 2 * len(self._periods))


class Places:
    """Counts and limits how many slots each key holds at a time."""

    def __init__(self, most: int) -> None:
        self._most = most
        self._taken: Counter[str] = Counter()

    def take(self, key: str) -> Callable[[], None] | None:
        """Take a slot and return the function that frees it, or None if all slots are taken."""
        if self._taken[key] >= self._most:
            return None
        self._taken[key] += 1
        return lambda: self._give_back(key)

    @property
    def taken(self) -> int:
        return self._taken.total()

    def _give_back(self, key: str) -> None:
        self._taken[key] -= 1
        if not self._taken[key]:
            del self._taken[key]


def address_group(address: str, ipv4_bits: int = _IPV4_GROUP_BITS) -> str:
    """Return the group that counts as one client: an IPv4 address, or a network of IPv6 addresses."""
    try:
        parsed = ipaddress.ip_address(address.split("%")[0])
    except ValueError:
        return address
    mapped = parsed.ipv4_mapped if isinstance(parsed, ipaddress.IPv6Address) else None
    parsed = mapped or parsed
    bits = ipv4_bits if parsed.version == 4 else _IPV6_GROUP_BITS
    return str(ipaddress.ip_network((parsed, bits), strict=False))


def is_allowed(address: str, patterns: Sequence[str]) -> bool:
    """Return whether an allow list covers the address.

    Its entries are addresses, networks (``10.0.0.0/8``) and ranges (``10.0.0.1-10.0.0.9``). An empty list allows all addresses,
    and an invalid entry matches none.
    """
    if not patterns:
        return True
    client = ipaddress.ip_address(address.split("%")[0])
    if isinstance(client, ipaddress.IPv6Address) and client.ipv4_mapped:
        client = client.ipv4_mapped
    return any(_has(pattern.strip(), client) for pattern in patterns)


def _has(pattern: str, client: ipaddress.IPv4Address | ipaddress.IPv6Address) -> bool:
    try:
        first, dash, last = pattern.partition("-")
        if not dash:
            return client in ipaddress.ip_network(pattern, strict=False)
        low, high = ipaddress.ip_address(first.strip()), ipaddress.ip_address(last.strip())
        return low.version == client.version == high.version and int(low) <= int(client) <= int(high)
    except ValueError:
        return False
