"""The container image, with podman: ``python -m tests.container pytest tests/container``."""

from module_utils.neon_majors import NEWEST_RELEASED
from tests.releases import RELEASES

#: The images whose volumes must open, by commit. The first is no release, and runs three safekeepers instead of one.
EARLIER_IMAGES = {commit: f"neon-local:{commit}" for commit in ("ad0f7999", RELEASES["0.6.0"], RELEASES["0.7.0"])}
#: It is built from the repository that stands in for PGDG.
NEWEST_IMAGE = f"neon-local:postgres-{NEWEST_RELEASED}"
