"""Switches off the foreign-data wrappers of a copy while it is made.

Without its handler, no query fetches rows that no rule has masked, however well a function hides the foreign table. Without its
validator, the temporary role can give a table options that only a superuser may set, such as the file name of file_fdw.
"""

from neon_services.compute.sessions import Session

_SWITCH_OFF = """
UPDATE pg_foreign_data_wrapper w SET fdwhandler = 0, fdwvalidator = 0 FROM pg_foreign_data_wrapper before
WHERE before.oid = w.oid AND (w.fdwhandler <> 0 OR w.fdwvalidator <> 0) RETURNING before.fdwhandler, before.fdwvalidator, w.oid
"""
_SWITCH_ON = "UPDATE pg_foreign_data_wrapper SET fdwhandler = %s::oid, fdwvalidator = %s::oid WHERE oid = %s::oid"


class Wrappers:
    """The foreign-data wrappers of one database."""

    def __init__(self, admin: Session) -> None:
        self._admin = admin
        self._off: list[tuple[int, ...]] = []

    async def switch_off(self) -> None:
        """Switch off the wrappers that exist by now."""
        self._off += await (await self._admin.execute(_SWITCH_OFF)).fetchall()

    async def switch_on(self) -> None:
        while self._off:
            await self._admin.execute(_SWITCH_ON, self._off.pop())
