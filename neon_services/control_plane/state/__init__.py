"""The desired state: its model, its log in the bucket, and pure rules about it."""

from neon_services.compat import former_paths

__getattr__ = former_paths.forward_names(__name__)
