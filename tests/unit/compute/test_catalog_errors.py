"""A compute serves without a change of its roles, but never with the passwords and jobs of the branch that it copies."""

import psycopg
import pytest

from neon_services.compute.catalog.catalog_changes import CatalogChanges
from neon_services.ground.error_codes import ErrorCode
from neon_services.ground.errors import NeonError


class Failing:
    def __init__(self, error):
        self._error = error

    async def connect(self):
        raise self._error


async def test_a_failure_is_only_reported_on_a_branch_of_its_own():
    assert await CatalogChanges(Failing(psycopg.DataError("broken ")), "owner").apply([]) == "broken"


@pytest.mark.parametrize("takes_over", [{"new_branch": "1" * 32}, {"runs_jobs": True}])
@pytest.mark.parametrize(("error", "is_final"), [(psycopg.DataError, True), (psycopg.OperationalError, False)])
async def test_a_new_branch_that_cannot_be_detached_does_not_start(takes_over, error, is_final):
    with pytest.raises(NeonError, match="cannot be prepared for its first start: broken") as raised:
        await CatalogChanges(Failing(error("broken")), "owner").apply([], **takes_over)
    assert (raised.value.code == ErrorCode.POSTGRES_CANNOT_START) == is_final
