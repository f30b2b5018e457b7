"""The three parts of a cluster's bucket."""

import hashlib
import json
from dataclasses import dataclass
from typing import Any

from neon_services.ground.remote_storage import RemoteStorage, open_remote_storage

_PLACE = ("local_path", "endpoint", "bucket_name", "prefix_in_bucket")


def place_of(*tables: dict[str, Any]) -> str:
    """A digest that changes when the objects are elsewhere."""
    places = [[str(table.get(name, "")).rstrip("/") for name in _PLACE] for table in tables]
    return hashlib.sha256(json.dumps(places).encode()).hexdigest()[:16]


@dataclass(frozen=True, slots=True)
class Site:
    control: RemoteStorage
    pages: RemoteStorage
    wal: RemoteStorage
    place: str

    @classmethod
    def open(cls, control: dict[str, Any], pages: dict[str, Any], wal: dict[str, Any]) -> "Site":
        """Open the three storages from their settings. Raises ConfigError."""
        storages = [open_remote_storage(table) for table in (control, pages, wal)]
        return cls(storages[0], storages[1], storages[2], place_of(control, pages, wal))

    async def has_data(self) -> bool:
        """Return whether any of the three parts has data. Raises RemoteStorageError."""
        parts = [(self.control, "control/"), (self.pages, "tenants/"), (self.wal, "")]
        return any([await storage.list_directories(prefix) for storage, prefix in parts])

    async def close(self) -> None:
        for storage in (self.control, self.pages, self.wal):
            await storage.close()
