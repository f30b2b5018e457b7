"""Install the applications, and run a module without a network: ``python -m tests.applications pytest tests/applications``."""

import sys

from tests.clients.__main__ import PIP, main

_PACKAGES = {
    "wagtail": ("wagtail==7.0.*", "django==5.2.*"),
    "synapse": ("matrix-synapse==1.140.*", "prometheus-client<0.24", "psycopg2-binary"),
    "mlflow": ("mlflow-skinny==2.22.*", "alembic", "sqlalchemy<2.1", "psycopg2-binary"),
}

sys.exit(main(sys.argv[1:], {name: (*PIP, "--no-compile", *packages) for name, packages in _PACKAGES.items()}))
