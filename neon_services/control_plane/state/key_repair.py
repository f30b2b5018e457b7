"""Holds the data keys of all projects in memory, and stores them again when the bucket loses them."""

import asyncio
import contextlib
from collections.abc import Container

from neon_services.control_plane.state.log import ControlLog
from neon_services.ground.storage.encrypted import EncryptedStorage
from neon_services.ground.storage.keyring import CLUSTER

PERIOD_S = 300.0
_NAMED = 3


class KeyRepair:
    def __init__(self, control_log: ControlLog, storage: EncryptedStorage) -> None:
        self._log, self._storage = control_log, storage
        self._checked: set[str] = set()  # tenants
        self._without_key: list[str] = []  # projects
        self._roots: list[str] = []

    @property
    def problem(self) -> str | None:
        if not self._without_key:
            return None
        return (
            f"the encryption keys of {len(self._without_key)} projects ({', '.join(self._without_key[:_NAMED])}) are missing "
            "or unreadable: see docs/operate/encryption.md"
        )

    @property
    def note(self) -> str:
        return f"The bucket is encrypted, with root key {' and '.join(self._roots) or 'unknown'}."

    async def run(self) -> None:
        """Check the keys periodically and whenever a tenant is added, until cancelled. Raises RemoteStorageError."""
        has_new_tenant = asyncio.Event()

        def look() -> None:
            if not has_new_tenant.is_set() and self._tenants(but=self._checked):
                has_new_tenant.set()

        self._log.listeners.add(look)
        try:
            while True:
                has_new_tenant.clear()
                await self.check()
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(has_new_tenant.wait(), PERIOD_S)
        finally:
            self._log.listeners.discard(look)

    async def check(self) -> None:
        """Store lost data keys again, and note the projects that still lack one. Raises RemoteStorageError."""
        tenants, keyring = self._tenants(), self._storage.keyring
        self._checked = set(tenants)
        lacking = await keyring.repair({CLUSTER, *tenants})
        self._without_key = sorted(name for tenant, name in self._tenants().items() if tenant in lacking)
        self._roots = list(await keyring.roots.get())
        await self._storage.mark()

    def _tenants(self, but: Container[str] = ()) -> dict[str, str]:
        """Return the project's name for each tenant that has stored something."""
        return {
            project.tenant: project.name
            for _, project in self._log.state.peek()
            if project.tenant not in but
            and not project.deleting
            and any(timeline.ready for timeline in project.timelines.values())
        }
