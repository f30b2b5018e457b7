"""Range requests with botocore's signer and HTTP session, but without its client, which more than doubles their CPU time.

Retries, redirects and error messages remain the client's: after a failure the caller uses the client, and after several in a
row it does so for a while.
"""

import logging
import time
from http import HTTPStatus
from typing import Any
from urllib.parse import quote

from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.exceptions import BotoCoreError
from botocore.httpsession import URLLib3Session
from botocore.utils import get_environ_proxies

log = logging.getLogger(__name__)

_PAUSE_S, _FAILURES_MAX = 60.0, 5


class RangeReader:
    def __init__(self, session: Any, client: Any, bucket: str, ca_file: str | None) -> None:
        config = client.meta.config
        self._session, self._region, self._paused_until = session, client.meta.region_name, 0.0
        self._failures = 0  # in a row: a single 503 says nothing against this way of reading
        self._url = f"{client.meta.endpoint_url.rstrip('/')}/{bucket}/"
        self._http = URLLib3Session(
            verify=ca_file or True,
            proxies=get_environ_proxies(self._url),
            timeout=(config.connect_timeout, config.read_timeout),
            max_pool_connections=config.max_pool_connections,
        )

    def read(self, key: str, start: int, end: int) -> bytes | None:
        """Return a range of an object, or None if the caller must use the full client.

        Raises the errors of the credentials provider.
        """
        if time.monotonic() < self._paused_until or (credentials := self._session.get_credentials()) is None:
            return None
        request = AWSRequest("GET", self._url + quote(key), {"Range": f"bytes={start}-{end - 1}"})
        S3SigV4Auth(credentials.get_frozen_credentials(), "s3", self._region).add_auth(request)
        try:
            answer = self._http.send(request.prepare())
            content: bytes = answer.content
            if answer.status_code == HTTPStatus.PARTIAL_CONTENT and answer.headers.get("Content-Length") == str(len(content)):
                self._failures = 0
                return content
            failure = f"status {answer.status_code}"
        except BotoCoreError as error:
            failure = str(error)
        log.debug("reading %s again with the full client after: %s", key, failure)
        self._failures += 1
        if self._failures >= _FAILURES_MAX:
            self._paused_until = time.monotonic() + _PAUSE_S
        return None
