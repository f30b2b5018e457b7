"""Aborts the multipart uploads that a killed pageserver has left: the store bills their parts, and no listing shows them.

Every pageserver does this for all of them. Aborting a running upload loses nothing: it fails, and the upload queue repeats it.
"""

import asyncio
import logging

from neon_services.ground.remote_storage import RemoteStorage, RemoteStorageError

log = logging.getLogger(__name__)

FIRST_DELAY_S = 60.0
PERIOD_S = ABANDONED_AFTER_S = 24 * 3600.0


async def abort_abandoned_uploads(remote: RemoteStorage) -> None:
    """Abort abandoned multipart uploads once a day, until cancelled."""
    await asyncio.sleep(FIRST_DELAY_S)
    while True:
        try:
            if aborted := await remote.abort_abandoned_uploads(ABANDONED_AFTER_S):
                log.info("aborted %d abandoned multipart uploads", aborted)
        except RemoteStorageError as error:  # no alert: keys that were made for an earlier release may lack the right
            log.warning(
                "cannot abort abandoned multipart uploads: %s. Allow s3:ListBucketMultipartUploads and "
                "s3:AbortMultipartUpload, or give the bucket a lifecycle rule that aborts them",
                error,
            )
        await asyncio.sleep(PERIOD_S)
