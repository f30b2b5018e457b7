"""Keeps generated secrets beside the inventory. library/neon_secrets.py documents it.

Invariant: no secret is replaced, and none is generated that a running cluster may have already.
"""

import secrets
import tempfile
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import ansible.module_utils
from ansible.errors import AnsibleError
from ansible.plugins.action import ActionBase
from cryptography.x509 import load_pem_x509_certificate, load_pem_x509_certificates

# Ansible itself looks there for modules only.
ansible.module_utils.__path__.append(str(Path(__file__).resolve().parents[1] / "module_utils"))

from ansible.module_utils import neon_authority  # noqa: E402
from ansible.module_utils import neon_vault as vault  # noqa: E402

_CERTIFICATE, _KEY = "ca-private.pem", "ca-private.key"
ARGUMENTS: dict[str, Any] = {
    "directory": {"type": "path", "required": True},
    "generated": {"type": "list", "elements": "str", "default": []},
    "deployed": {"type": "list", "elements": "str", "default": []},
    "authorities": {"type": "list", "elements": "dict", "default": []},
    "create": {"type": "bool", "default": True},
    "recovering": {"type": "bool", "default": False},
}


@dataclass
class Store:
    """The directory of an inventory's secrets."""

    directory: Path
    writes: bool = True
    faults: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    created: list[Path] = field(default_factory=list)
    secrets: list[Path] = field(default_factory=list)

    def have_secret(self, name: str, *, deployed: bool) -> None:
        path = self.directory / name
        if not path.exists():
            if deployed:
                self.faults.append(
                    f"{path} is missing, and the cluster runs with that secret. Copy it from where site.yml ran before. "
                    "To change the secret, write a new one into that file"
                )
            if deployed or not self.writes:
                return
            self._create(path, f"{secrets.token_hex(32)}\n".encode())
        self._check(path)

    def have_authority(self, directory: Path, zone: str, chains: list[str], *, recovering: bool) -> None:
        """Ensure that the directory has the private CA. ``chains`` are the certificates that hosts have now."""
        issuers = (load_pem_x509_certificates(chain.encode())[-1] for chain in chains if "BEGIN" in chain)
        in_use = [issuer for issuer in issuers if issuer.subject.rfc4514_string() == "CN=authority private"]

        def fits(place: Path) -> bool:
            whole = (place / _KEY).exists() and (place / _CERTIFICATE).exists()
            return whole and all(issuer == load_pem_x509_certificate(vault.read(place / _CERTIFICATE)) for issuer in in_use)

        if not in_use and not (directory / _KEY).exists() and not (directory / _CERTIFICATE).exists():
            if not self.writes:
                return
            self._create_authority(directory, recovering=recovering)
        if not fits(directory):
            self.faults.append(
                f"{directory} lacks the private CA that clients trust ({_CERTIFICATE} and {_KEY}). If the zone was not {zone} "
                "before, correct neon_zone, or rename the old zone's directory. Otherwise copy that directory from "
                "where site.yml ran before. If the CA is "
                "lost, delete the directory, and /etc/neon/endpoints-*.crt on all hosts; clients then need the new one"
            )
            return
        self._check(directory / _KEY)

    def keep_plain_text_out_of_git(self) -> None:
        plain = [path for path in self.secrets if path.is_relative_to(self.directory) and vault.is_plain(path)]
        ignored = self.directory / ".gitignore"
        if plain:
            ignored.write_text("".join(f"/{path.relative_to(self.directory)}\n" for path in [ignored, *plain]))
            self.notes.append(
                f"{' and '.join(map(str, plain))}: not encrypted, so git ignores it, and it may be the only copy. Encrypt it "
                "with ansible-vault encrypt, run site.yml with that vault password, and commit it"
            )
        elif self.secrets:
            ignored.unlink(missing_ok=True)
        if not plain and (new := [path for path in self.created if path.is_relative_to(self.directory)]):
            self.notes.append(f"commit {', '.join(map(str, new))} with the inventory: other operators and recover.yml need it")

    def _create_authority(self, directory: Path, *, recovering: bool) -> None:
        with tempfile.TemporaryDirectory() as scratch:
            neon_authority.make(Path(scratch))
            self._create(directory / _KEY, Path(scratch, _KEY).read_bytes())
            self._create(directory / _CERTIFICATE, Path(scratch, _CERTIFICATE).read_bytes(), secret=False)
        if recovering:
            self.notes.append(f"the cluster's private CA was not found: clients that verify need {directory / _CERTIFICATE}")

    def _create(self, path: Path, content: bytes, *, secret: bool = True) -> None:
        vault.create(path, content, secret=secret)
        self.created.append(path)

    def _check(self, path: Path) -> None:
        self.secrets.append(path)
        try:
            vault.read(path)
        except AnsibleError:
            self.faults.append(f"no vault password of this run decrypts {path}. Use --ask-vault-pass or --vault-password-file")


class ActionModule(ActionBase):
    _requires_connection = False
    _supports_check_mode = True  # later tasks of a dry run read the secrets, too

    def run(self, tmp: str | None = None, task_vars: dict[str, Any] | None = None) -> dict[str, Any]:
        super().run(tmp, task_vars)
        _, given = self.validate_argument_spec(ARGUMENTS)
        store = Store(vault.locate(given["directory"]), given["create"])
        try:
            for name in given["generated"]:
                store.have_secret(name, deployed=name in given["deployed"])
            for authority in given["authorities"]:
                directory, chains = vault.locate(authority["directory"]), authority.get("chains", [])
                store.have_authority(directory, authority["zone"], chains, recovering=given["recovering"])
            if store.writes:
                store.keep_plain_text_out_of_git()
        except OSError as error:
            store.faults.append(f"{error}. Set cluster_secrets_dir to a writable directory, and keep it safe")
        return {"changed": bool(store.created), "faults": list(dict.fromkeys(store.faults)), "notes": store.notes}
