"""The choices of the ACME program and of the control node, and the firewall that lets hosts copy the certificate."""

import base64
import socket
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key

from filter_plugins.neon_acme import derived_key, newest_chain, problems
from module_utils.neon_topology import firewall_rules

KEY, OTHER_KEY = derived_key("secret", 1), derived_key("secret", 2)
ACME = {"endpoint_certificate_acme_provider": "rfc2136", "endpoint_certificate_acme_email": "ops@example.org"}
GROUPS = {"all": ["a", "b", "c"], "control_plane": ["a", "b"], "proxies": ["a"], "computes": ["c"]}


@pytest.fixture(scope="module")
def acme(load: Any) -> ModuleType:
    return load("roles/endpoint_certificate/files/acme.py")


def chain(age_days: int, key: str = KEY) -> str:
    """A certificate of 90 days."""
    secret: Any = load_pem_private_key(key.encode(), None)
    name, issued = x509.Name.from_rfc4514_string("CN=test"), datetime.now(UTC) - timedelta(days=age_days)
    builder = x509.CertificateBuilder(name, name, secret.public_key(), 1, issued, issued + timedelta(days=90))
    return builder.sign(secret, SHA256()).public_bytes(Encoding.PEM).decode()


def offers(directory: Path, *chains: str) -> list[str]:
    paths = [directory / f"offer-{number}" for number in range(len(chains))]
    for path, text in zip(paths, chains, strict=True):
        path.write_text(text)
    return [path.as_uri() for path in paths]


def test_the_key_depends_on_all_of_its_inputs_and_on_nothing_else() -> None:
    assert derived_key("secret", "1") == KEY
    assert len({KEY, OTHER_KEY, derived_key("other", 1), derived_key("secret", 1, "db.test")}) == 4


def test_the_control_node_takes_the_newest_valid_copy_for_its_key() -> None:
    def choice(*chains: str) -> str:
        return newest_chain([base64.b64encode(text.encode()).decode() for text in chains], KEY)

    new = chain(10)
    assert choice(chain(50), new, chain(1, OTHER_KEY), "", "torn") == new
    assert choice(chain(91), chain(1, OTHER_KEY)) == ""


def test_a_host_takes_only_a_newer_certificate_for_its_own_key(acme: ModuleType, tmp_path: Path) -> None:
    installed, current, new = tmp_path / "endpoints-postgres.crt", chain(40), chain(2)
    installed.write_text(current)
    acme.fetch(tmp_path, offers(tmp_path, chain(50), chain(1, OTHER_KEY), "an error page"))
    assert installed.read_text() == current
    acme.fetch(tmp_path, [(tmp_path / "lost").as_uri(), *offers(tmp_path, chain(30), new, chain(20))])
    assert installed.read_text() == new and installed.stat().st_mode & 0o777 == 0o644


def test_a_certificate_without_an_offer_is_named_and_does_not_hold_up_the_others(acme: ModuleType, tmp_path: Path) -> None:
    (tmp_path / "endpoints-a.crt").write_text(chain(40, OTHER_KEY))
    (tmp_path / "endpoints-b.crt").write_text(chain(40))
    with pytest.raises(acme.Failure, match=r"endpoints-a\.crt"):
        acme.fetch(tmp_path, offers(tmp_path, new := chain(1)))
    assert (tmp_path / "endpoints-b.crt").read_text() == new


@pytest.mark.parametrize(("own", "of_peer", "orders"), [(44, 60, False), (60, 44, False), (46, 46, True)])
def test_a_control_plane_orders_when_the_newest_certificate_is_half_way(
    acme: ModuleType, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, own: int, of_peer: int, orders: bool
) -> None:
    copy, chains = tmp_path / "certificate.pem", {age: chain(age) for age in (0, own, of_peer)}
    copy.write_text(chains[own])
    monkeypatch.setattr(acme, "order", lambda _: acme.Certificate.parse(chains[0]))
    acme.renew(acme.Settings("db.test", "", "", "", {}, [], KEY), copy, offers(tmp_path, chains[of_peer]))
    assert copy.read_text() == chains[0 if orders else min(own, of_peer)]


def test_errors_lose_their_secrets_also_inside_a_url(acme: ModuleType) -> None:
    environment = {"USER": "tenant", "TOKEN": "tenant/a b+c", "TTL": "60"}
    said = acme.without_secrets("tenant/a b+c at ?token=tenant%2Fa+b%2Bc after 60 s", environment)
    assert said == "$TOKEN at ?token=$TOKEN after 60 s"


@pytest.mark.parametrize(
    ("changes", "fault"),
    [
        ({"endpoint_certificate_acme_provider": "Route 53"}, "lego's code"),
        ({"endpoint_certificate_acme_email": ""}, "your email address"),
        ({"endpoint_certificate_acme_server": "http://ca.test"}, "https://"),
        ({"endpoint_certificate_acme_environment": "TOKEN=a-secret"}, "must map"),
        ({"endpoint_certificate_acme_environment": {"TOKEN": ["a-secret"]}}, "must map"),
        ({"endpoint_certificate_file": "bought.pem"}, "both set"),
        ({"endpoint_certificate_authority_file": "ca.pem"}, "both set"),
    ],
)
def test_a_wrong_variable_is_one_problem(changes: dict[str, Any], fault: str) -> None:
    [problem] = problems(GROUPS, dict.fromkeys("abc", ACME | changes))
    assert fault in problem and "a-secret" not in problem


def test_acme_needs_a_control_plane_and_the_same_settings_everywhere() -> None:
    assert problems(GROUPS, dict.fromkeys("abc", ACME)) == problems(GROUPS, {host: {} for host in "abc"}) == []
    assert "group control_plane" in problems({"proxies": ["a"]}, {"a": ACME})[0]
    assert "provider differs" in problems(GROUPS, {"a": ACME, "b": ACME, "c": {}})[0]


def test_only_with_acme_do_other_control_planes_reach_a_control_plane() -> None:
    def sources(variables: dict[str, str]) -> list[str]:
        hostvars = {host: variables | {"neon_address": f"192.0.2.{number}"} for number, host in enumerate("abc", 1)}
        return next(rule["sources"] for rule in firewall_rules(GROUPS, hostvars, "a") if rule["port"] == 1234)

    assert (sources({}), sources(ACME)) == ([], ["192.0.2.2"])


def test_a_cluster_with_acme_needs_no_private_ca(load: Any) -> None:
    authorities = load("filter_plugins/neon_certificates.py").private_authorities
    assert authorities(GROUPS, {host: {"neon_zone": "db.test"} for host in "abc"}, "secrets")
    assert not authorities(GROUPS, dict.fromkeys("abc", ACME | {"neon_zone": "db.test"}), "secrets")


@pytest.mark.parametrize(
    ("wildcard", "own", "follows"),
    [
        ("lb.example.net", "lb.example.net", False),
        ("lb.example.net", None, True),
        ("lb.example.net", "x.example.com", True),
        (None, None, True),
    ],
    ids=["only a wildcard", "its own, to a TXT record", "its own, to an address", "none"],
)
def test_lego_follows_only_a_cname_of_the_challenge_itself(acme, monkeypatch, wildcard, own, follows):
    def resolve(name, *_, **__):
        if (found := own if name == "_acme-challenge.db.test." else wildcard) is None:
            raise socket.gaierror(socket.EAI_NONAME, "unknown")
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, found, ("192.0.2.1", 0))]

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    assert acme.cname_setting("db.test") == ({} if follows else {"LEGO_DISABLE_CNAME_SUPPORT": "true"})
