"""Every page of every relation, at LSNs all over a mixed load: as stock Postgres has it, before and after each rewriting."""

import pytest

from tests.harness import seeds
from tests.oracles.history.scenarios import prove_mixed_load

pytestmark = [pytest.mark.long, pytest.mark.cluster, pytest.mark.postgres]


async def test_history_is_that_of_postgres() -> None:
    seed = seeds.current()
    print("seed", seed)
    await prove_mixed_load(lsns=6, seed=seed)
