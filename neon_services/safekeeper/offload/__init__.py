"""WAL on its way to object storage, off the disk, and back."""

from neon_services.compat import former_paths

__getattr__ = former_paths.forward_names(__name__)
