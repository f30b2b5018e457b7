"""The kinds of object storage. ``ground/remote_storage.py`` opens them."""
