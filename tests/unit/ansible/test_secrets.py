"""Generated secrets are beside the inventory, encrypted, and never generated twice."""

import subprocess

import pytest
from ansible.parsing.vault import VaultLib, VaultSecret

from tests.harness.credentials import Authority

ZONE = "db.test"
VAULT = VaultLib([("default", VaultSecret(b"password"))])


@pytest.fixture
def plugin(load, monkeypatch):
    plugin = load("action_plugins/neon_secrets.py")
    monkeypatch.setattr(plugin.vault, "_vault", lambda: VAULT)
    return plugin


@pytest.fixture
def run(plugin, tmp_path):
    def run(*, deployed=False, chains=(), recovering=False):
        store = plugin.Store(tmp_path / "secrets")
        store.have_secret("app_password", deployed=deployed)
        store.have_authority(store.directory / "certificates" / ZONE, ZONE, list(chains), recovering=recovering)
        store.keep_plain_text_out_of_git()
        return store

    return run


def contents(directory):
    return {str(path.relative_to(directory)): path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def test_secrets_are_generated_once_and_encrypted(run, tmp_path):
    first = run()
    files = contents(first.directory)
    assert not first.faults and "commit" in first.notes[0]
    assert len(VAULT.decrypt(files["app_password"])) == 65
    assert b"PRIVATE KEY" in VAULT.decrypt(files[f"certificates/{ZONE}/ca-private.key"])
    second = run(deployed=True, chains=[files[f"certificates/{ZONE}/ca-private.pem"].decode()])
    assert (second.faults, second.notes, second.created, contents(first.directory)) == ([], [], [], files)


def test_a_new_clone_generates_nothing_for_a_cluster_that_runs(run, tmp_path):
    password, authority = run(deployed=True, chains=[Authority(tmp_path, "private").ca_file.read_text()]).faults
    assert "the cluster runs with that secret" in password and "lacks the private CA" in authority
    assert not contents(tmp_path / "secrets")


def test_another_ca_is_not_used(run, tmp_path):
    in_use = Authority(tmp_path, "private").ca_file.read_text()
    assert "lacks the private CA" in run(chains=[in_use]).faults[0]
    assert not (tmp_path / "secrets/certificates").exists()
    assert not run(chains=[Authority(tmp_path, "of a provider").ca_file.read_text()]).faults
    assert "lacks the private CA" in run(chains=[in_use]).faults[0]


def test_preflight_looks_before_it_writes(plugin, tmp_path):
    store = plugin.Store(tmp_path / "secrets", writes=False)
    store.have_secret("app_password", deployed=False)
    store.have_authority(store.directory / "certificates" / ZONE, ZONE, [], recovering=False)
    assert not store.faults and not contents(tmp_path)


def test_a_ca_without_its_key_is_not_replaced(run):
    key = run().directory / "certificates" / ZONE / "ca-private.key"
    key.unlink()
    assert "lacks the private CA" in run().faults[0] and not key.exists()


def test_a_recovery_warns_of_a_new_ca(run):
    assert "private CA was not found" in run(recovering=True).notes[0]


def test_plain_text_stays_out_of_git_until_it_is_encrypted(run, plugin, monkeypatch, tmp_path):
    def committed():
        listed = subprocess.check_output(["git", "ls-files", "--others", "--exclude-standard"], cwd=store.directory, text=True)
        return {name.rpartition("/")[2] for name in listed.split()}

    monkeypatch.setattr(plugin.vault, "_vault", lambda: VaultLib([]))
    store = run()
    subprocess.run(["git", "init", "--quiet", store.directory], check=True)
    assert "not encrypted" in store.notes[0] and committed() == {"ca-private.pem"}
    for path in store.secrets:
        assert path.stat().st_mode & 0o77 == 0
        path.write_bytes(VAULT.encrypt(path.read_bytes()))
    assert [fault for fault in run().faults if "--ask-vault-pass" in fault] == run().faults != []
    monkeypatch.setattr(plugin.vault, "_vault", lambda: VAULT)
    assert not run().notes and committed() == {"ca-private.pem", "ca-private.key", "app_password"}
