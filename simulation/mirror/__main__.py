"""``python -m simulation``, for the mirror."""

import sys

from simulation.__main__ import main
from simulation.mirror.world import MIRROR

if __name__ == "__main__":
    sys.exit(main(MIRROR))
