"""Install the applications, and run a module without a network.

``python -m tests.oracles.explanations pytest tests/oracles/explanations``

Needs root, micromamba, cargo, and Debian's libclang-dev, pgreplay, postgresql-N-hypopg and postgresql-N-pg-wait-sampling.
With ``NEON_ANSWERS=DIRECTORY`` the tests save the answers that they have judged.
"""

import sys

from tests.clients.__main__ import CONDA, PIP, main

#: Airflow 2.10 runs on Python 3.12 at most.
_OLD_PIP = (*PIP[:3], "--python", "../airflow-python/env/bin/python", *PIP[3:])
_EUGENE = (
    "cargo install --quiet --locked --debug --root . eugene@0.8.3"
    ' && cp -r "${CARGO_HOME:-$HOME/.cargo}"/registry/src/*/eugene-0.8.3/examples .'
)
_COMMANDS = {
    "airflow-python": (*CONDA, "python=3.12"),
    "airflow-2": (*_OLD_PIP, "apache-airflow[postgres]==2.10.5"),
    "airflow-3": (*_OLD_PIP, "apache-airflow[postgres]==3.0.6"),
    "wagtail": (*PIP, "--no-compile", "wagtail==8.1.*"),
    "django-source": (*PIP[:3], "download", "--quiet", "--no-deps", "--no-binary=django", "django==6.1.*"),
    "eugene": ("sh", "-c", _EUGENE),
}

sys.exit(main(sys.argv[1:], _COMMANDS))
