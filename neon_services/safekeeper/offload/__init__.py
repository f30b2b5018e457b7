"""WAL on its way to object storage, off the disk, and back."""
