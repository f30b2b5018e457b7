"""``python -m simulation``, for failover."""

import sys

from simulation.__main__ import main
from simulation.failover.world import FAILOVER

if __name__ == "__main__":
    sys.exit(main(FAILOVER))
