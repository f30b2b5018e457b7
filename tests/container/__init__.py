"""The container image, with podman: ``python -m tests.container pytest tests/container``."""

#: The volumes of this commit's image must open. It runs three safekeepers. No release has an image yet.
EARLIER_COMMIT = "ad0f7999"
EARLIER_IMAGE = f"neon-local:{EARLIER_COMMIT}"
