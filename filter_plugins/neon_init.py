"""What playbooks/init.yml checks and generates."""

import json
import re
import secrets
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import ansible.module_utils

# Ansible itself looks there for modules only.
ansible.module_utils.__path__.append(str(Path(__file__).resolve().parents[1] / "module_utils"))

from ansible.module_utils import neon_age, neon_formats, neon_majors  # noqa: E402
from ansible.module_utils import neon_vault as vault  # noqa: E402

_OURS = {"group_vars", "group_vars/all", "group_vars/all/vault.yml"}  # what a run that was cut off leaves, with .neon-secrets
_YES = ("y", "yes", "true")


def _faults(answers: Mapping[str, Any]) -> Iterator[str]:
    servers, dest = answers["servers"], Path(answers["dest"])
    if len({server.lower().rstrip(".") for server in servers}) != len(servers) or len(servers) < 3:
        yield f"servers is {', '.join(servers)!r}: name at least three different servers"
    for server in servers:
        if not neon_formats.is_host(server):
            yield f"the server {server!r} is not a DNS name or IP address: set ansible_port in hosts.yml for another ssh port"
    yield from neon_formats.problems(answers["variables"])
    for name, value in answers["words"].items():
        if not re.fullmatch(r"[\w.@-]+", value):
            yield f"{name} is {value!r}: use one word, without spaces or quotes"
    bucket, endpoint = (answers["variables"][f"remote_storage_{name}"] for name in ("bucket", "endpoint"))
    if bucket == "my-neon-bucket" and not endpoint and not all(server.endswith(".example.org") for server in servers):
        yield "the bucket is the placeholder my-neon-bucket at AWS: set s3_bucket, and s3_endpoint for another provider"
    if (floating := answers["variables"].get("proxy_floating_address")) in servers:
        yield f"the floating address {floating} is that of a server: choose an unused address in their subnet"
    if not answers["client_networks"]:
        yield "client_networks is missing: name the networks from which clients connect, or 0.0.0.0/0 for every address"
    elif wrong := [one for one in answers["client_networks"] if not neon_formats.is_network(one)]:
        yield f"client_networks has {wrong[0]!r}: use addresses or networks such as 198.51.100.0/24"
    if answers["major"] not in (*neon_majors.SUPPORTED, "debian"):
        yield f"postgres_major is {answers['major']!r}: use {', '.join(neon_majors.SUPPORTED)}, or debian for Debian's own"
    if answers["production"] not in (*_YES, "n", "no", "false"):
        yield f"production is {answers['production']!r}: answer yes or no, or add -e production=true or -e production=false"
    if (backups := answers["backups"]) or answers["production"] in _YES:
        if not re.fullmatch(r"s3://[\w.-][\w./-]*", backups):
            yield f"backups is {backups!r}: production needs a target that survives the servers, so use s3://BUCKET/PREFIX"
        elif backups.split("/")[2] == bucket:
            yield f"backups would go to the cluster's own bucket {bucket}, and be lost with it: name another bucket"
    if answers.get("ignores_backups"):
        yield "only a production inventory has backups: add -e production=true, or leave backups out"
    if answers.get("ignores_acme"):
        yield "acme_email and acme_variables need a DNS provider: add -e acme_provider=CODE, or leave them out"
    if unset := answers.get("unset"):  # not quoted, because an operator may have typed a secret in the place of a name
        yield f"{len(unset)} of the DNS provider's variables are not in the environment: export them, and give only their names"
    if not answers["has_keys"]:
        yield "the S3 keys are missing: answer the prompts, or set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
    if not vault.has_password():
        yield "the vault needs a password: choose one, and pass it with --ask-vault-pass or --vault-password-file"
    there = {str(path.relative_to(dest)) for path in dest.rglob("*")} - _OURS
    if any(not name.startswith(".") for name in there):
        yield f"{dest} is not empty, and its secrets may be in use: choose another directory with -e dest=DIRECTORY"


def new_vault(access_key: str, secret_key: str, acme_environment: Mapping[str, str] | None = None) -> str:
    """Return the text of an encrypted file of variables.

    The keys are marked so that Ansible does not take them for templates.
    """
    age_secret_key, age_recipient = neon_age.new_key()
    text = (
        f"remote_storage_access_key: !unsafe {json.dumps(access_key.strip())}\n"
        f"remote_storage_secret_key: !unsafe {json.dumps(secret_key.strip())}\n"
        "# Encrypts the passwords in the bucket, and signs the services' tokens. Never change it.\n"
        f'control_plane_password_key: "{secrets.token_hex(32)}"\n'
        "# Encrypts the bucket, which cannot be read without it. playbooks/rotate_root_key.yml changes it.\n"
        f'remote_storage_encryption_key: "{secrets.token_hex(32)}"\n'
        "# Encrypts the backups. The servers get only the recipient, and a restore needs the secret key.\n"
        f"vault_backup_age_recipient: {age_recipient}\n"
        f"vault_backup_age_secret_key: {age_secret_key}\n"
    )
    if acme_environment:
        text += "# The DNS provider's credentials, for lego.\nendpoint_certificate_acme_environment:\n"
        text += "".join(f"  {json.dumps(name)}: !unsafe {json.dumps(value)}\n" for name, value in acme_environment.items())
    return vault.encrypted(text.encode()).decode()


class FilterModule:
    """Gives Ansible the filters by name."""

    def filters(self) -> dict[str, Any]:
        return {
            "neon_init_faults": lambda answers: list(_faults(answers)),
            "neon_new_vault": new_vault,
            "neon_proposed_major": lambda _: neon_majors.NEWEST_RELEASED,
            "neon_password_was_typed": lambda _: vault.password_was_typed(),
        }
