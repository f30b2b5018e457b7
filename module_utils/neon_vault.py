"""Secret files on the control node, encrypted with the vault password of the run if it has one. Not for modules on hosts.

Invariant: a file is written whole, for its owner alone, and never replaces another.
"""

import os
import tempfile
from pathlib import Path

from ansible.parsing.vault import PromptVaultSecret, VaultLib, VaultSecretsContext, is_encrypted

PROJECT = Path(__file__).resolve().parents[1]


def _vault() -> VaultLib:
    context = VaultSecretsContext.current(optional=True)
    return VaultLib(context.secrets if context else [])


def has_password() -> bool:
    return bool(_vault().secrets)


def password_was_typed() -> bool:
    return any(isinstance(secret, PromptVaultSecret) for _, secret in _vault().secrets)


def locate(name: str | Path) -> Path:
    """Resolve a path. A relative path begins at the clone if the file is there, and else at the current directory."""
    path = Path(name).expanduser()
    return PROJECT / path if (PROJECT / path).exists() else path.absolute()


def is_plain(path: Path) -> bool:
    return path.exists() and not is_encrypted(path.read_bytes())


def read(path: Path) -> bytes:
    """Return a file's content, decrypted if needed. Raises AnsibleError if no vault password of this run opens the file."""
    content = path.read_bytes()
    return _vault().decrypt(content) if is_encrypted(content) else content


def encrypted(content: bytes) -> bytes:
    return _vault().encrypt(content)


def create(path: Path, content: bytes, *, secret: bool = True) -> None:
    """Create a file atomically, encrypted if it is secret and the run has a vault password.

    Raises FileExistsError if the file exists.
    """
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    with tempfile.NamedTemporaryFile(dir=path.parent, prefix=".new-") as staged:
        staged.write(encrypted(content) if secret and has_password() else content)
        staged.flush()
        os.fsync(staged.fileno())
        os.link(staged.name, path)
