"""Which roles a source's pg_hba.conf lets in over the network with a password.

A compute admits every role that has a password, so the other roles must lose theirs.
"""

import ipaddress
import re
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Any

from neon_services.protocols.follow import Logins
from neon_services.source.sessions import Session, column, rows
from neon_services.source.settings import MAY_READ

Network = ipaddress.IPv4Network | ipaddress.IPv6Network

#: With any other method, the password in the catalog opens nothing.
_BY_PASSWORD = ("scram-sha-256", "md5", "password", "trust")
_EVERYWHERE = [ipaddress.ip_network("0.0.0.0/0"), ipaddress.ip_network("::/0")]
_LOOPBACK = [ipaddress.ip_network("127.0.0.0/8"), ipaddress.ip_network("::1")]
RULES = """
SELECT type, database, user_name, address, netmask, auth_method, coalesce(options, '{}'), error IS NOT NULL
FROM pg_hba_file_rules WHERE type IS DISTINCT FROM 'local'
"""
#: For pg_hba.conf, a superuser is a member only of the roles that were granted to it.
ROLES = """
WITH RECURSIVE member_of(member, role) AS (
    SELECT oid, oid FROM pg_roles WHERE rolcanlogin
    UNION SELECT member_of.member, roleid FROM member_of JOIN pg_auth_members m ON m.member = role)
SELECT rolname, rolsuper OR rolname = session_user, array_agg(pg_get_userbyid(role)::text), ARRAY(
    SELECT datname::text FROM pg_database d WHERE datallowconn AND NOT datistemplate AND datconnlimit <> -2
        AND has_database_privilege(r.oid, d.oid, 'CONNECT'))
FROM pg_roles r JOIN member_of ON member = r.oid GROUP BY r.oid, rolname, rolsuper ORDER BY 1
"""


@dataclass(frozen=True, slots=True)
class Rule:
    """A line of pg_hba.conf for TCP."""

    kind: str
    databases: Sequence[str]
    users: Sequence[str]
    networks: Sequence[Network]
    admits: bool  #: the line admits a role by its password alone

    def matches(self, role: str, groups: Collection[str], database: str) -> bool:
        keywords = {"all": True, "sameuser": role == database, "samerole": database in groups, "replication": False}
        keywords["samegroup"] = keywords["samerole"]
        return any(keywords.get(word, self._names(word, database)) for word in self.databases) and any(
            word == "all" or (word[1:] in groups if word.startswith("+") else self._names(word, role)) for word in self.users
        )

    def _names(self, word: str, name: str) -> bool:
        if not word.startswith("/"):
            return word == name
        try:
            if "[:" not in word:  # Python lacks POSIX's character classes
                return bool(re.search(word[1:], name))
        except re.error:
            return not self.admits
        return not self.admits


def _networks(address: str, netmask: str | None, *, admits: bool) -> list[Network]:
    if netmask is not None:
        bits = int(ipaddress.ip_address(netmask)).bit_count()
        return [ipaddress.ip_network(f"{address.partition('%')[0]}/{bits}", strict=False)]
    if address in ("samehost", "localhost"):
        return _LOOPBACK
    # The addresses of a host name or of samenet are unknown: such a line admits some client, and rejects no other.
    return _EVERYWHERE if address == "all" or admits else []


def _without(networks: list[Network], removed: Sequence[Network]) -> list[Network]:
    for gone in removed:
        left: list[Network] = []
        for network in networks:
            if network.version != gone.version or not network.overlaps(gone):
                left.append(network)
            elif network.prefixlen < gone.prefixlen:
                left += network.address_exclude(gone)  # type: ignore[arg-type]
        networks = left
    return networks


def _admits(rules: Sequence[Rule], clients: list[Network]) -> bool:
    """Return whether the rules admit any of these clients. The first line that matches a connection decides."""
    for other_kinds in (("hostnossl", "hostgssenc"), ("hostssl", "hostgssenc")):
        undecided = clients
        for rule in (rule for rule in rules if rule.kind not in other_kinds):
            left = _without(undecided, rule.networks)
            if rule.admits and left != undecided:
                return True
            undecided = left
    return False


async def read_logins(session: Session) -> Logins:
    may_read = all(await column(session, MAY_READ, "pg_hba_file_rules", "pg_hba_file_rules()"))
    (own,) = await column(session, "SELECT coalesce(host(inet_client_addr()), '127.0.0.1')")
    return judge_logins(await rows(session, ROLES), await rows(session, RULES) if may_read else None, own)


def judge_logins(roles: Sequence[Sequence[Any]], lines: Sequence[Sequence[Any]] | None, own: str) -> Logins:
    """Sort the roles by whether pg_hba.conf admits them.

    A role counts as admitted if it gets into all of the users' databases to which it may connect.

    A server that admits no other host is judged for the local address ``own``.
    """
    if lines is None or any(kind is None for kind, *_ in lines):  # the server ignores a file with a line that it cannot parse
        return Logins([], [name for name, *_ in roles], [name for name, is_special, *_ in roles if not is_special], False)
    rules = []
    for kind, databases, users, address, netmask, method, options, never_matches in lines:
        if never_matches:  # such as hostssl without TLS
            continue
        admits = method in _BY_PASSWORD and not any(option.startswith("clientcert=") for option in options)
        rules.append(Rule(kind, databases, users, _networks(address, netmask, admits=admits), admits))
    clients = _without(_EVERYWHERE, _LOOPBACK)
    if not any(rule.admits and rule.databases != ["replication"] and _without([*rule.networks], _LOOPBACK) for rule in rules):
        clients = [ipaddress.ip_network(own)]
    found, verdicts = Logins([], [], [], True), dict[tuple[int, ...], bool]()
    for name, _, groups, databases in roles:
        is_admitted = bool(databases)
        for database in [one for one in databases if one != "postgres"] or databases:
            matching = tuple(number for number, rule in enumerate(rules) if rule.matches(name, groups, database))
            if matching not in verdicts:
                verdicts[matching] = _admits([rules[number] for number in matching], clients)
            is_admitted &= verdicts[matching]
        (found.admitted if is_admitted else found.barred).append(name)
    return found
