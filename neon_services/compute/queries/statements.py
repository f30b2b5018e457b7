"""Names statements, so that pg_stat_activity and pg_stat_statements give the same ID to one. Pure."""

import hashlib

from neon_services.compute.queries.literals import CUT, without_literals
from neon_services.protocols.query_history import TEXT_CHARACTERS, Statement


def statement_id(database: int, role: int, identity: int | str) -> str:
    """Return the ID of the statement with this query ID or text, in the database and of the role with these OIDs."""
    return hashlib.blake2b(f"{database} {role} {identity}".encode(errors="replace"), digest_size=6).hexdigest()


def describe(own_id: str, database: str | None, role: str | None, text: str | None) -> Statement:
    """Return a statement in the form in which it may leave the compute."""
    clean = without_literals(text or "")
    if max(len(clean), len((text or "").encode(errors="replace"))) >= TEXT_CHARACTERS:
        clean = clean[: TEXT_CHARACTERS - 1] + CUT
    return Statement(own_id, database or "", role or "", clean)
