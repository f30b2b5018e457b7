"""The container image, with podman: ``python -m tests.container pytest tests/container``."""
