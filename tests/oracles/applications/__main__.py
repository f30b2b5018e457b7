"""Install the applications, and run a module without a network.

``python -m tests.oracles.applications pytest tests/oracles/applications``
"""

import sys

from tests.clients.__main__ import PIP, main

_PACKAGES = {
    "wagtail": ("wagtail==8.1.*",),
    "synapse": ("matrix-synapse==1.167.*", "psycopg2-binary"),
    "mlflow": ("mlflow-skinny==3.19.*", "alembic", "sqlalchemy", "psycopg2-binary"),
}

sys.exit(main(sys.argv[1:], {name: (*PIP, "--no-compile", *packages) for name, packages in _PACKAGES.items()}))
