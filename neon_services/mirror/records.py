"""Copies what a cluster keeps beside its state: usage, the audit log, and the playbooks' notes.

Invariant: what is missing or corrupt in the source keeps its last good copy.
"""

import json
import time

from neon_services.control_plane.reconcile import usage_ledger
from neon_services.control_plane.state import audit_log
from neon_services.control_plane.state.log import decode_object
from neon_services.ground.errors import CorruptionError
from neon_services.ground.remote_storage import ObjectNotFound, StoredObject
from neon_services.ground.storage.encrypted import OF_PLAYBOOKS
from neon_services.mirror.formats import Blob, Records, encode
from neon_services.mirror.site import Site
from neon_services.mirror.store import OF_CLUSTER, Store, for_each

_OPEN_DAYS_S = 2 * 86400  # older days get no more events


class RecordsCopy:
    def __init__(self, site: Site, store: Store, blob: Blob | None) -> None:
        self._site, self._store = site, store
        self.blob = blob
        self.unsettled: int | None = None  #: expiry keeps the blobs written from this point number on
        self.corruption = ""
        self._seen: set[StoredObject] = set()

    async def refresh(self) -> None:
        """Copy the records that have changed. Raises NeonError."""
        self.unsettled, self.corruption = self._store.number, ""
        records = None if self.blob is None else await self._store.load(self.blob, Records)
        if records is None or records.source != self._site.place:
            records = Records(self._site.place, {}, {})
        for key in (*OF_PLAYBOOKS, usage_ledger.KEY):
            if content := await self._read(key):
                records.files[key] = await self._store.keep(OF_CLUSTER, content, records.files.get(key))
        seen: set[StoredObject] = set()
        for day in await self._site.control.list_directories(audit_log.PREFIX):
            if day not in records.audit or day >= audit_log.day_of(time.time() - _OPEN_DAYS_S):
                listed = await self._site.control.list_objects(f"{audit_log.PREFIX}{day}/")
                if new := [stored for stored in listed if stored not in self._seen]:
                    records.audit[day] = await self._add_events(records.audit.get(day), new)
                seen.update(listed)
        oldest = audit_log.day_of(time.time() - audit_log.RETENTION_S)
        records.audit = {day: blob for day, blob in records.audit.items() if day >= oldest}
        self.blob = await self._store.keep(OF_CLUSTER, encode(records), self.blob)
        self._seen, self.unsettled = seen, None

    async def _add_events(self, known: Blob | None, new: list[StoredObject]) -> Blob:
        events = {} if known is None else await self._store.load(known, dict[str, str])

        async def add(stored: StoredObject) -> None:
            if content := await self._read(stored.key):
                events[stored.key] = content.decode()

        await for_each(new, add)
        return await self._store.keep(OF_CLUSTER, encode(events), known)

    async def _read(self, key: str) -> bytes | None:
        try:
            content = await self._site.control.get(key)
            _ = json.loads(content) if key in OF_PLAYBOOKS else decode_object(key, content)
        except ObjectNotFound:
            return None
        except (CorruptionError, ValueError):
            self.corruption = f"object {key} is corrupt"
            return None
        return content
