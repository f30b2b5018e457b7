"""The check of the bucket that a control plane asks for before it moves tenants here."""

from neon_services.pageserver.maintenance.stalls import Stalls
from tests.harness.s3_store import slow_bucket


async def test_a_check_says_why_the_bucket_fails_and_late_ones_share_a_request():
    async with slow_bucket() as (store, storage):
        stalls = Stalls(dict, None)
        assert await stalls.check_bucket(storage, 60) == ""
        store.stalled = {"ListObjects"}
        assert [await stalls.check_bucket(storage, 0.01) for _ in range(5)] == ["the bucket does not answer"] * 5
        store.resume()
        assert await stalls.check_bucket(storage, 60) == "" and store.requests["ListObjects"] == 2
        store.denied = {"ListObjects"}
        assert "AccessDenied" in await stalls.check_bucket(storage, 60)
