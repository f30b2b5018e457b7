"""The schema of a database, as its own version of pg_dump writes it."""

import asyncio
import re
from pathlib import Path
from subprocess import DEVNULL, PIPE

from neon_services.compute_host.admin_session import session_options
from neon_services.ground.http import ApiError, read_at_most

_TIMEOUT_S = 60.0
_OUTPUT_BYTES, _ERROR_BYTES = 32 << 20, 1 << 20
_SUPERUSER = "cloud_admin"


async def dump_schema(pg_dump: list[str], socket_directory: Path, port: int, database: str, pg_major: int = 0) -> str:
    """Return a dump of everything but the data. Raises ApiError with pg_dump's own message."""
    command = [*pg_dump, "--schema-only", "--host", str(socket_directory), "--port", str(port), "--username", _SUPERUSER]
    connection = f"dbname='{_quoted(database)}' options='{_quoted(session_options(pg_major))}'"
    running = await asyncio.create_subprocess_exec(
        *command, "--dbname", connection, stdin=DEVNULL, stdout=PIPE, stderr=PIPE, start_new_session=True
    )
    assert running.stdout is not None and running.stderr is not None
    try:
        async with asyncio.timeout(_TIMEOUT_S):
            output, errors, _ = await asyncio.gather(
                read_at_most(running.stdout, _OUTPUT_BYTES), read_at_most(running.stderr, _ERROR_BYTES), running.wait()
            )
    except TimeoutError:
        raise ApiError(
            503, f"pg_dump of {database} took longer than {_TIMEOUT_S:.0f} s: another session may hold a lock"
        ) from None
    except ValueError as error:
        raise ApiError(500, f"pg_dump of {database}: {error}: run it yourself") from None
    finally:
        running._transport.close()  # type: ignore[attr-defined]  # kill() would leave pipes open that were not read to the end
    if running.returncode:
        raise ApiError(404 if b"does not exist" in errors else 500, errors.decode(errors="replace").strip())
    # psql's guard against hostile dumps has another random key each time, which would make any two schemas differ
    return re.sub(rb"\n\\(?:un)?restrict .*", b"", output).decode(errors="replace")


def _quoted(text: str) -> str:
    """Escape a value for libpq, so that a name is not taken for a connection string."""
    return text.replace("\\", "\\\\").replace("'", "\\'")
