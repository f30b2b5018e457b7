"""Install the stores, and run a module without a network: ``python -m tests.stores pytest tests/stores``."""

import subprocess
import sys

from tests.clients.__main__ import CONDA, main

subprocess.run(["tools/install-packages", "ceph"], check=True)
sys.exit(main(sys.argv[1:], {"minio": (*CONDA, "minio-server")}))
