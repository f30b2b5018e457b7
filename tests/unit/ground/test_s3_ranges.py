"""When the cheap way of reading ranges makes way for the full client."""

from types import SimpleNamespace

import botocore.session

from neon_services.ground.storage.s3_ranges import RangeReader


def test_only_several_failures_in_a_row_pause_it(monkeypatch):
    session = botocore.session.Session()
    session.set_credentials("key", "secret")
    reader = RangeReader(session, session.create_client("s3", "eu-1", endpoint_url="http://127.0.0.1:1"), "bucket", None)

    def read(status):
        answer = SimpleNamespace(status_code=status, content=b"ab", headers={"Content-Length": "2"})
        monkeypatch.setattr(reader._http, "send", lambda _: answer)
        return reader.read("key", 0, 2)

    for _ in range(3):
        assert [read(status) for status in (503, 503, 503, 503, 206)] == [None] * 4 + [b"ab"]
    assert [read(status) for status in (503, 503, 503, 503, 503, 206)] == [None] * 6
